//! The `mqnamesrv` program, which `rocketctl` can also run. It accepts upstream's flags and prints
//! upstream's `boot success` line.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches as _, Parser};
use config::jvm_args;
use config::namesrv::NamesrvConfig;
use container::{health, installation, storage};
use tokio::signal::unix::{SignalKind, signal};

use crate::server::NameServer;

/// The name server, which tells clients which brokers serve a topic. Every configuration key can be
/// overridden by an environment variable, for example `listenPort` by `ROCKETMQ_LISTEN_PORT`.
#[derive(Parser)]
#[command(name = "mqnamesrv", version, args_override_self = true)]
struct NamesrvArgs {
    /// Name server address list; ignored, and accepted only for compatibility with Apache RocketMQ
    #[arg(short = 'n', long = "namesrvAddr", value_name = "ADDRESSES")]
    namesrv_addr: Option<String>,
    /// Properties file with the configuration
    #[arg(short = 'c', long = "configFile", value_name = "FILE")]
    config_file: Option<PathBuf>,
    /// Print the effective configuration and exit
    #[arg(short = 'p', long = "printConfigItem")]
    print_config: bool,
    /// Print every configuration key with its description and exit
    #[arg(long)]
    keys: bool,
    /// Exit with 0 if the server in this container is running; otherwise print the reason
    #[arg(long)]
    health_check: bool,
}

/// Runs `mqnamesrv`. `args` begins with the program's name. The exit code is 0 on success, 1 on
/// failure and 2 for a usage error.
pub fn main(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    launch(args, false)
}

/// Like [`main`], but runs `mqcontroller`, which serves no routes.
pub fn controller_main(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    launch(args, true)
}

fn command(only_controller: bool) -> clap::Command {
    let command = NamesrvArgs::command();
    if !only_controller {
        return command;
    }
    command.name("mqcontroller").about(
        "The controller, which elects the masters of broker groups and serves no routes. It accepts \
         the name server's configuration keys, and each can be overridden by an environment \
         variable, for example `listenPort` by `ROCKETMQ_LISTEN_PORT`",
    )
}

/// Parses the command line, and runs the server unless an option asks for something else, such as
/// printing the configuration. With `only_controller`, the program acts as `mqcontroller` instead
/// of `mqnamesrv`.
fn launch(args: impl IntoIterator<Item = OsString>, only_controller: bool) -> ExitCode {
    // The command line may be written for Apache's start scripts. Separate the script's name and
    // the JVM options from our own arguments.
    let parsed = jvm_args::read(args, installation::variable)
        .and_then(|command_line| command_line.expect_script(&["mqnamesrv", "mqcontroller"]));
    let command_line = match parsed {
        Ok(command_line) => command_line,
        Err(e) => return failed(&e),
    };
    let only_controller = only_controller || command_line.script == Some("mqcontroller");

    let matches = command(only_controller).try_get_matches_from(command_line.args);
    let options = match matches.and_then(|matches| NamesrvArgs::from_arg_matches(&matches)) {
        Ok(options) => options,
        Err(e) => {
            let _ = e.print();
            const USAGE_ERROR: u8 = 2;
            return ExitCode::from(u8::try_from(e.exit_code()).unwrap_or(USAGE_ERROR));
        }
    };

    if options.health_check {
        return health::check();
    }
    for warning in &command_line.warnings {
        eprintln!("mqnamesrv: warning: {warning}");
    }
    if options.keys {
        print!("{}", NamesrvConfig::key_table());
        return ExitCode::SUCCESS;
    }

    // Load the configuration file. Environment variables and the `-D` options of the command line
    // override it.
    let file = options.config_file.map(installation::resolve);
    let (mut config, warnings) = match NamesrvConfig::load(file.as_deref(), |name| {
        command_line.properties.variable(name)
    }) {
        Ok(loaded) => loaded,
        Err(e) => return failed(&e),
    };
    for warning in &warnings {
        eprintln!("mqnamesrv: warning: {warning}");
    }
    config.tls_options = command_line.properties.tls();

    if options.print_config {
        print!("{}", config.to_properties());
        return ExitCode::SUCCESS;
    }

    logging::init();
    run_on_new_runtime(config, only_controller)
}

/// Starts a tokio runtime, and blocks until [`run`] has finished on it.
fn run_on_new_runtime(config: NamesrvConfig, only_controller: bool) -> ExitCode {
    let runtime = match tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .thread_name("namesrv")
        .build()
    {
        Ok(runtime) => runtime,
        Err(e) => return failed(&format!("cannot start threads: {e}")),
    };

    match runtime.block_on(run(config, only_controller)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => failed(&e),
    }
}

/// Runs the name server until the process receives `SIGTERM` or `SIGINT`. With `only_controller`,
/// runs a standalone controller instead.
async fn run(
    config: NamesrvConfig,
    only_controller: bool,
) -> Result<(), Box<dyn std::error::Error>> {
    // Install the handlers before printing `boot success`, because a script may send a signal as
    // soon as it reads that line.
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;

    // The KV file stores the name server's key-value config. Check whether its directory is
    // writable. The check must come first, because starting the server consumes `config`.
    let kv_directory_check = config.kv_config_path.parent().map(storage::check_writable);
    let (name, server) = if only_controller {
        (
            "Controller Server",
            NameServer::start_controller(config).await?,
        )
    } else {
        ("Name Server", NameServer::start(config).await?)
    };

    // An unwritable directory is only a warning. A standalone controller has no KV tables, so it
    // needs no warning.
    if let Some(Err(error)) = kv_directory_check
        && !only_controller
    {
        tracing::warn!("order topics and other KV entries cannot be saved, because {error}");
    }

    // A broker's health check also reports the address of a name server that runs in the broker's
    // process. A standalone name server reports no address.
    let reported_name_server = None;
    health::serve(reported_name_server, server.liveness_probe());
    println!(
        "The {name} boot success. serializeType=JSON, address {}",
        server.address()
    );

    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    tracing::info!("stopping");
    server.shutdown().await;
    Ok(())
}

fn failed(error: &dyn std::fmt::Display) -> ExitCode {
    eprintln!("mqnamesrv: {error}");
    ExitCode::FAILURE
}
