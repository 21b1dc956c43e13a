//! The program `mqbroker`. It takes the same options as upstream's, and prints the same "boot
//! success" line. If it cannot start, it prints a one-line error.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use broker_core::node::settings::BrokerSettings;
use clap::Parser;
use config::broker::{
    BrokerConfig, BrokerConfigWarning, ConfigValueOrigin, KEYS, NOT_APPLICABLE, TUNING,
    UNSUPPORTED_KEYS,
};
use config::jvm_args::{self, LauncherArgs};
use config::system_properties::{ACL_PATHS, DISK_RATIOS, JvmSystemProperties, NAMESRV_DOMAIN};
use container::storage::{self, Mounts, UnwritablePath};
use container::{health, installation};
use remoting::http::HealthProbeFailure;

use crate::broker::{Broker, export_metadata};
use crate::proxy_config::{DEFAULT_GRPC_PORT, ProxyConfig};

/// Exit code for wrong options.
const EXIT_USAGE: u8 = 2;
/// Stack size of the threads that serve connections. The stacks are small to save memory, which is
/// possible because these threads have no deep call chains.
const WORKER_STACK_BYTES: usize = 1024 * 1024;

/// How long to wait for the broker to serve before the "boot success" line is printed anyway.
/// Without this limit, a startup script could hang: the broker may be waiting for a name server or
/// a slave, which the script starts only after it has seen that line.
const BOOT_LINE_TIMEOUT: Duration = Duration::from_secs(10);

/// The RocketMQ broker.
#[derive(Debug, Parser)]
#[command(name = "mqbroker", version = env!("CARGO_PKG_VERSION"), disable_help_flag = true, args_override_self = true)]
struct BrokerArgs {
    /// Broker properties file.
    #[arg(short = 'c', long = "configFile", value_name = "FILE")]
    config: Option<PathBuf>,
    /// Name servers, `host:port` separated by `;`.
    #[arg(short = 'n', long = "namesrvAddr", value_name = "ADDRESSES")]
    namesrv: Option<String>,
    /// Print every key with its effective value, and exit.
    #[arg(short = 'p', long = "printConfigItem")]
    print: bool,
    /// Print the important keys with their effective values, and exit.
    #[arg(short = 'm', long = "printImportantConfig")]
    print_important: bool,
    /// Print every key with its type, default and meaning, and exit.
    #[arg(long)]
    keys: bool,
    /// Write topics, groups and offsets from the log into their JSON files, and exit. If the broker
    /// was killed, run this before you hand its store to Apache's broker.
    #[arg(long)]
    export_metadata: bool,
    /// Exit with 0 if the broker of this container is ready, or else print the reason.
    #[arg(long)]
    health_check: bool,
    /// Treat an unknown key as an error.
    #[arg(long)]
    strict: bool,
    /// Print help.
    #[arg(short = 'h', long = "help", action = clap::ArgAction::Help)]
    help: Option<bool>,
}

/// Runs the broker until SIGTERM or SIGINT. `args` begins with the program's name.
pub fn main(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    // Separate the Java-style launcher arguments from the broker's own options.
    let parsed = jvm_args::read(args, installation::variable)
        .and_then(|launcher_args| launcher_args.expect_script(&["mqbroker", "mqproxy"]));
    let launcher_args = match parsed {
        Ok(launcher_args) => launcher_args,
        Err(error) => return failed(&error.into()),
    };
    let options = match BrokerArgs::try_parse_from(&launcher_args.args) {
        Ok(options) => options,
        Err(error) => {
            let _ = error.print();

            // clap also returns `--help` and `--version` as errors, but prints them to stdout.
            return if error.use_stderr() {
                ExitCode::from(EXIT_USAGE)
            } else {
                ExitCode::SUCCESS
            };
        }
    };

    if options.health_check {
        return health::check();
    }
    for warning in &launcher_args.warnings {
        eprintln!("warning: {warning}");
    }
    if options.keys {
        print!("{}", key_table());
        return ExitCode::SUCCESS;
    }

    logging::init();
    match run(options, &launcher_args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => failed(&error),
    }
}

fn failed(error: &anyhow::Error) -> ExitCode {
    eprintln!("mqbroker: {error:#}");
    ExitCode::FAILURE
}

/// Loads the configuration. Returns it with the hash of the broker's file and the warnings about
/// that file's keys.
///
/// The sources are applied in this order, and a later source overrides an earlier one: the defaults
/// as changed by `set_defaults`, `NAMESRV_ADDR`, the broker's file (`-c`), the proxy's file, system
/// properties, the environment, and `-n`.
///
/// `-c` may name a sample file that Apache's image has but this installation lacks. `sample_keys`
/// then has the keys and values of that sample, and takes the place of the broker's file.
fn load(
    options: &BrokerArgs,
    launcher_args: &LauncherArgs,
    proxy: &ProxyConfig,
    sample_keys: &[(&str, &str)],
    set_defaults: impl FnOnce(&mut BrokerConfig),
) -> Result<(BrokerConfig, String, Vec<BrokerConfigWarning>), config::broker::ConfigError> {
    let system_properties = &launcher_args.properties;
    let mut config = BrokerConfig {
        // Port 0 disables gRPC.
        grpc_server_port: if launcher_args.is_proxy_enabled {
            DEFAULT_GRPC_PORT
        } else {
            0
        },
        store_path_root_dir: config::broker::default_store_path(system_properties.variable("HOME")),
        ..BrokerConfig::default()
    };
    set_defaults(&mut config);

    if let Some(address) = system_properties.variable("NAMESRV_ADDR") {
        config.set(
            ConfigValueOrigin::Environment("NAMESRV_ADDR".to_owned()),
            "namesrvAddr",
            &address,
        )?;
    }
    for (key, value) in sample_keys {
        config.set(ConfigValueOrigin::Flag("-c"), key, value)?;
    }

    let mut file_hash = String::new();
    let mut warnings = Vec::new();
    if let Some(path) = &options.config {
        let bytes = std::fs::read(path).map_err(|source| config::broker::ConfigError::Read {
            path: path.clone(),
            source,
        })?;
        file_hash = config::properties::config_hash(&bytes);
        warnings = config.apply_file(path, &bytes)?;
    }
    proxy.apply(&mut config)?;

    // System properties give the disk ratios as fractions, but the configuration keys take
    // percentages. A value that is not a number is passed on unchanged, so that `config.set`
    // rejects it.
    for (property_name, config_key) in DISK_RATIOS {
        if let Some(fraction) = system_properties.get(property_name) {
            let percent = fraction
                .parse()
                .map(|value: f64| format!("{:.0}", value * 100.0));
            config.set(
                ConfigValueOrigin::Flag(property_name),
                config_key,
                percent.as_deref().unwrap_or(fraction),
            )?;
        }
    }

    config.apply_environment(|name| std::env::var(name).ok())?;
    if let Some(addresses) = &options.namesrv {
        config.set(ConfigValueOrigin::Flag("-n"), "namesrvAddr", addresses)?;
    }
    Ok((config, file_hash, warnings))
}

/// Returns where a config key was set: in the environment or in the config file. Returns `None` if
/// the key was set in neither place.
fn key_source(key: &str, options: &BrokerArgs) -> Option<ConfigValueOrigin> {
    if !config::properties::from_environment([key], |name| std::env::var(name).ok()).is_empty() {
        let variable = config::properties::environment_name(key);
        return Some(ConfigValueOrigin::Environment(variable));
    }
    let path = options.config.as_ref()?;
    let line = config::broker::line_of(&std::fs::read(path).ok()?, key)?;
    Some(ConfigValueOrigin::File(path.clone(), line))
}

/// Prefixes a configuration error with the environment variable or the file line that has set the
/// rejected value, if that is known.
fn with_key_source(error: config::broker::ConfigError, options: &BrokerArgs) -> anyhow::Error {
    let config::broker::ConfigError::Refused { key, .. } = &error else {
        return error.into();
    };
    match key_source(key, options) {
        Some(origin) => anyhow::anyhow!("{origin}: {error}"),
        None => error.into(),
    }
}

/// Fails if `properties` sets an unsupported JVM system property on which this `config` would
/// depend. The unsupported properties are the domain for name server lookup, and the paths of the
/// ACL files.
fn check_properties(properties: &JvmSystemProperties, config: &BrokerConfig) -> anyhow::Result<()> {
    ensure!(
        properties.get(NAMESRV_DOMAIN).is_none() || !config.namesrv_addr.is_empty(),
        "-D{NAMESRV_DOMAIN} is not supported: set namesrvAddr"
    );

    let reads_accounts = config.uses_plain_acl() || config.migrate_auth_from_v1_enabled;
    for (name, default) in ACL_PATHS {
        let is_default = properties
            .get(name)
            .is_none_or(|path| path.trim_matches('/') == default);
        ensure!(
            !reads_accounts || is_default,
            "-D{name} is not supported: remove it, and set aclConfigPath to the directory that has plain_acl.yml"
        );
    }
    Ok(())
}

/// Returns the settings for a broker that is embedded in another program. They are the settings
/// that `mqbroker --enable-proxy` would use with this config file. `set_defaults` changes the
/// defaults, which the file and the environment still override.
///
/// # Errors
///
/// Fails if `mqbroker` would refuse to start with these settings. The error is the one that
/// `mqbroker` would report.
pub fn embedded_settings(
    file: Option<&Path>,
    set_defaults: impl FnOnce(&mut BrokerConfig),
) -> anyhow::Result<BrokerSettings> {
    let mut args = vec![OsString::from("mqbroker"), "--enable-proxy".into()];
    if let Some(file) = file {
        args.extend(["-c".into(), file.into()]);
    }
    let line = jvm_args::read(args, installation::variable)?;
    for warning in &line.warnings {
        eprintln!("warning: {warning}");
    }
    let mut options = BrokerArgs::try_parse_from(&line.args)?;
    settings(&mut options, &line, set_defaults)
}

/// Handles a `-c` option that names a sample config file of Apache's container image. If that file
/// does not exist on this machine, removes the option from `options`, and returns the keys and
/// values of Apache's sample file. In all other cases, returns an empty list.
fn take_sample_config(options: &mut BrokerArgs) -> Vec<(&'static str, &'static str)> {
    let Some(path) = &options.config else {
        return Vec::new();
    };
    let Some(keys) = installation::sample_broker_config(path) else {
        return Vec::new();
    };
    eprintln!(
        "warning: nothing is mounted at {}, so the values of this file in Apache's image apply: {}",
        path.display(),
        keys.map(|(key, value)| format!("{key}={value}")).join(" ")
    );
    options.config = None;
    keys.into()
}

/// Logs where the store is. In a container, warns if the store would be lost when the container is
/// removed.
///
/// # Errors
///
/// Fails if the current user may not write to the store.
pub fn check_store(settings: &BrokerSettings) -> Result<(), UnwritablePath> {
    let store_root = storage::absolute(&settings.store_root);
    let commit_log_dir = settings
        .commit_log_path
        .as_deref()
        .map_or_else(|| store_root.join("commitlog"), storage::absolute);

    // Check the `config` directory and the `lock` file as well. An earlier start as the root user
    // may have created them, so that the current user cannot write to them.
    for path in [
        &store_root,
        &commit_log_dir,
        &store_root.join("config"),
        &store_root.join("lock"),
    ] {
        storage::check_writable(path)?;
    }
    tracing::info!("the store is in {}", store_root.display());

    // In a container, warn if no volume covers the store or the commit log.
    let Some(mounts) = Mounts::of_container() else {
        return Ok(());
    };
    if let Some(unmounted_path) = [&store_root, &commit_log_dir]
        .into_iter()
        .find(|path| !mounts.covers(path))
    {
        let remedy = match mounts.unused_store_volume(&store_root) {
            Some(volume) if *unmounted_path == store_root => format!(
                "The volume at {0} is not used: mount it at {1}, or set storePathRootDir={0}",
                volume.display(),
                store_root.display()
            ),
            _ => "To keep them, mount a volume there".to_owned(),
        };
        tracing::warn!(
            "{} is in the container's own layer, so messages are lost when the container is removed. {remedy}",
            unmounted_path.display()
        );
    }
    Ok(())
}

/// Builds the broker's settings from the command line, the environment and the configuration files.
/// Prints any warnings about the configuration.
fn settings(
    options: &mut BrokerArgs,
    launcher_args: &LauncherArgs,
    set_defaults: impl FnOnce(&mut BrokerConfig),
) -> anyhow::Result<BrokerSettings> {
    let proxy = ProxyConfig::load(launcher_args)?;

    // Find the broker's configuration file. Without `-c`, the proxy's configuration may name it.
    options.config = options
        .config
        .take()
        .or_else(|| proxy.broker_config_path.clone())
        .map(installation::resolve);

    // `-c` may name a sample file of Apache's image that does not exist here. The keys of that
    // sample are then used in place of the file.
    let sample_keys = take_sample_config(options);

    let options = &*options;
    let (config, config_file_hash, warnings) =
        load(options, launcher_args, &proxy, &sample_keys, set_defaults)
            .map_err(|error| with_key_source(error, options))?;
    check_properties(&launcher_args.properties, &config)?;
    proxy.check(&config)?;

    if let Some(warning) = proxy.warning() {
        eprintln!("warning: {warning}");
    }
    for warning in warnings {
        if options.strict {
            return Err(config::broker::ConfigError::Unknown(warning).into());
        }
        eprintln!("warning: {warning}");
    }

    let mut settings =
        BrokerSettings::new(config).map_err(|error| with_key_source(error, options))?;

    // The print options only show the configuration keys, so they do not need the settings below.
    if options.print || options.print_important {
        return Ok(settings);
    }

    settings.config_file_hash = config_file_hash;
    settings.tls_options = launcher_args.properties.tls();
    proxy.apply_certificate(&mut settings)?;
    settings.rocketmq_home = launcher_args.properties.variable("ROCKETMQ_HOME");
    settings.config_path.clone_from(&options.config);
    settings.is_default_http_port = key_source("httpPort", options).is_none();
    Ok(settings)
}

/// Does what the options ask for: prints the configuration, exports the metadata, or runs the
/// broker.
fn run(mut options: BrokerArgs, line: &LauncherArgs) -> anyhow::Result<()> {
    let settings = settings(&mut options, line, |_| {})?;
    if options.print || options.print_important {
        let config = settings.effective_config();
        for key in KEYS {
            if options.print || key.is_important_field {
                println!("{}={}", key.name, key.value(&config));
            }
        }
        return Ok(());
    }
    if options.export_metadata {
        return export(settings);
    }
    check_store(&settings)?;
    runtime(&settings)?.block_on(serve(settings, line.is_proxy_enabled))
}

fn export(settings: BrokerSettings) -> anyhow::Result<()> {
    ensure!(
        settings.dledger.is_none(),
        "--export-metadata does not apply to a dledger member: Apache's broker cannot read its log"
    );
    let root = settings.store_root.clone();
    let runtime = runtime(&settings)?;
    ensure!(
        root.is_dir(),
        "there is no store in {}: name the broker's file with -c",
        root.display()
    );

    let _context = runtime.enter();
    export_metadata(settings)?;
    println!(
        "wrote topics, groups and offsets to {}",
        root.join("config").display()
    );
    Ok(())
}

/// The lower bound for the default number of worker threads, even on a single core. While one
/// worker hangs in a write to the log, a second worker is needed to refuse send requests.
const MIN_DEFAULT_WORKERS: usize = 2;

/// Returns the number of worker threads for the value of `workerThreads`.
fn worker_count(configured: i32, cores: usize) -> usize {
    match usize::try_from(configured) {
        Ok(count @ 1..) => count,
        _ => cores.max(MIN_DEFAULT_WORKERS),
    }
}

/// Configures the allocator, and starts the threads that serve a broker's connections.
///
/// # Errors
///
/// If the threads cannot be started.
pub fn runtime(settings: &BrokerSettings) -> anyhow::Result<tokio::runtime::Runtime> {
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let workers = worker_count(settings.raw_config.worker_threads, cores);
    memory::allocator::configure();
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(workers)
        .thread_stack_size(WORKER_STACK_BYTES)
        .thread_name("broker")
        .enable_all()
        .build()
        .context("cannot start threads")
}

/// Starts the broker, and shuts it down on SIGTERM or SIGINT. Once the broker serves requests,
/// prints the startup message that upstream's broker prints.
async fn serve(settings: BrokerSettings, has_proxy: bool) -> anyhow::Result<()> {
    use tokio::signal::unix::{SignalKind, signal};

    // Install the signal handlers before the broker starts, which may take long. A signal during
    // the start then also leads to an orderly stop.
    let mut terminate = signal(SignalKind::terminate()).context("cannot listen for SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("cannot listen for SIGINT")?;

    let started = tokio::select! {
        started = Broker::start(settings) => started,
        _ = terminate.recv() => return Ok(()),
        _ = interrupt.recv() => return Ok(()),
    };
    let broker = started?;
    let embedded_name_server = None;
    serve_health_check(&broker, embedded_name_server);

    // `announce` never completes, so only a signal ends the `select!` below.
    let announce = async {
        wait_until_serving(&broker).await;
        println!("{}", boot_line(&broker));
        if has_proxy {
            // Upstream's proxy prints this line, and scripts wait for it.
            println!("rocketmq-proxy startup successfully");
        }
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = announce => {}
        _ = terminate.recv() => tracing::info!("SIGTERM: stopping"),
        _ = interrupt.recv() => tracing::info!("SIGINT: stopping"),
    }

    broker.shutdown().await;
    tracing::info!("stopped");
    Ok(())
}

/// Serves the container's health check, which succeeds while the broker is ready. `name_server` is
/// the address of a name server that runs in this process, if any.
pub fn serve_health_check(broker: &Arc<Broker>, name_server: Option<String>) {
    let broker = Arc::downgrade(broker);
    health::serve(name_server, move || match broker.upgrade() {
        Some(broker) => broker.ready(),
        None => Err(HealthProbeFailure::new("stopped")),
    });
}

/// Waits until clients can find the broker through a name server. A master registers with the name
/// servers only when it is ready to accept sends.
async fn wait_until_serving(broker: &Broker) {
    let node = &broker.state.node;
    let config = node.config();
    // Do not wait if there is no name server to register with. Do not wait for an election either.
    // An election needs the other members, and a script may start those only after this broker has
    // printed its "boot success" line.
    if config.namesrv_addr.is_empty()
        || config.enable_dleger_commit_log
        || config.enable_controller_mode
    {
        return;
    }

    let registered = tokio::time::timeout(BOOT_LINE_TIMEOUT, node.registrar.wait_registered());
    if registered.await.is_err()
        && let Err(reason) = broker.ready()
    {
        tracing::warn!("the broker has started, but does not serve yet: {reason}");
    }
}

/// Returns the line that upstream prints after a successful start. Scripts wait for the words "boot
/// success" in it.
pub fn boot_line(broker: &Broker) -> String {
    let config = broker.state.node.config();
    let mut line = format!(
        "The broker[{}, {}] boot success. serializeType=JSON",
        config.broker_name,
        broker.state.node.address()
    );
    if !config.namesrv_addr.is_empty() {
        line.push_str(" and name server is ");
        line.push_str(&config.namesrv_addr);
    }
    line
}

/// Returns the reference of all configuration keys as Markdown. It is the output of `--keys` and
/// the content of `docs/broker-keys.md`.
pub fn key_table() -> String {
    use std::fmt::Write as _;
    let defaults = BrokerConfig::default();
    let mut out = String::from(
        "# Keys of `broker.conf`\n\n\
         This page lists the keys that configure a broker. `mqbroker --keys` prints the same text.\n\n\
         You can also set each key with an environment variable. For example, `ROCKETMQ_BROKER_NAME` sets `brokerName`.\n\
         The command line overrides the environment, the environment overrides the file, and the file overrides the default.\n\n\
         To change a key on a running broker, use `mqadmin updateBrokerConfig` (request code 25). The table shows when such a\n\
         change takes effect. Keys that are marked as RocketCluster's own do not exist in Apache RocketMQ.\n\n\
         | Key | Type | Default | A change takes effect | Range | Meaning |\n|---|---|---|---|---|---|\n",
    );

    for key in KEYS {
        let takes_effect = match key.mutability {
            config::key::ConfigKeyMutability::Dynamic => "immediately",
            config::key::ConfigKeyMutability::Privileged => "immediately (super users only)",
            config::key::ConfigKeyMutability::AtStart => "after a restart",
        };
        let default = match key.name {
            // These defaults depend on the machine.
            "brokerName" => "host name".to_owned(),
            "storePathRootDir" => "~/store".to_owned(),
            _ => key.value(&defaults),
        };
        let range = match key.range {
            Some((low, high)) if config::broker::CLAMPED_KEYS.contains(&key.name) => {
                format!("{low} to {high} (other values are clamped)")
            }
            Some((low, high)) => format!("{low} to {high}"),
            None if key.type_name == "enum" => key.valid_values.to_owned(),
            None => String::new(),
        };

        let _ = writeln!(
            out,
            "| {} | {} | {default} | {takes_effect} | {range} | {} |",
            key.name,
            key.type_name,
            key.description.replace('|', "\\|")
        );
    }

    out.push_str("\n## Keys without effect\n\nThese keys are accepted so that existing files keep working, but they have no effect.\n\n| Key | Reason |\n|---|---|\n");
    for (name, why) in NOT_APPLICABLE {
        let _ = writeln!(out, "| {name} | {why} |");
    }
    let _ = writeln!(
        out,
        "\nThe following keys are also accepted and ignored. They tune threads, buffers and files that only Apache's broker has, or features that are not supported yet: {}.",
        TUNING.join(", ")
    );

    out.push_str("\n## Unsupported keys\n\nThese keys enable features that this broker does not have. The broker refuses to start unless the key is empty or has the accepted value.\n\n| Key | Accepted value | Reason |\n|---|---|---|\n");
    for (name, accepted_value, why) in UNSUPPORTED_KEYS {
        let accepted_value = if accepted_value.is_empty() {
            "empty"
        } else {
            accepted_value
        };
        let _ = writeln!(out, "| {name} | {accepted_value} | {why} |");
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_is_one_worker_thread_per_core_but_at_least_two() {
        assert_eq!([1, 2, 8].map(|cores| worker_count(0, cores)), [2, 2, 8]);
        assert_eq!(worker_count(1, 8), 1);
    }

    /// If this test fails after a change to the config keys, run
    /// `mqbroker --keys > docs/broker-keys.md`.
    #[test]
    fn the_key_table_of_the_documentation_is_current() {
        let path = "../docs/broker-keys.md";
        let written = std::fs::read_to_string(path).unwrap();
        assert_eq!(written, key_table());
    }
}
