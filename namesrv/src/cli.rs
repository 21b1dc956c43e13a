//! The program `mqnamesrv`, which `rocketctl` can also run: upstream's flags, and upstream's line
//! on success.

use std::ffi::OsString;
use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches as _, Parser};
use config::jvm_args;
use config::namesrv::NamesrvConfig;
use container::{health, installation, storage};
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::EnvFilter;

use crate::server::NameServer;

/// Routes topics to brokers. Every key of the configuration can be overridden by an environment
/// variable: `listenPort` by `ROCKETMQ_LISTEN_PORT`.
#[derive(Parser)]
#[command(name = "mqnamesrv", version, args_override_self = true)]
struct NamesrvArgs {
    /// Name server address list; accepted because upstream's launcher takes it, and ignored
    #[arg(short = 'n', long = "namesrvAddr", value_name = "ADDRESSES")]
    namesrv_addr: Option<String>,
    /// Properties file with the configuration
    #[arg(short = 'c', long = "configFile", value_name = "FILE")]
    config_file: Option<PathBuf>,
    /// Print the effective configuration and exit
    #[arg(short = 'p', long = "printConfigItem")]
    print_config: bool,
    /// Print every key with its meaning and exit
    #[arg(long)]
    keys: bool,
    /// Exit with 0 if the server of this container runs, or else print the reason
    #[arg(long)]
    health_check: bool,
}

/// `args` with the program's name first. Exit code: 0 done, 1 failed, 2 wrong use.
pub fn main(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    launch(args, false)
}

/// The same for `mqcontroller`, which serves no routes.
pub fn controller_main(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    launch(args, true)
}

fn command(only_controller: bool) -> clap::Command {
    let command = NamesrvArgs::command();
    if !only_controller {
        return command;
    }
    command.name("mqcontroller").about(
        "Elects the masters of broker groups, and serves no routes. It takes the keys of a name \
         server, which environment variables override: `listenPort` by `ROCKETMQ_LISTEN_PORT`",
    )
}

fn launch(args: impl IntoIterator<Item = OsString>, only_controller: bool) -> ExitCode {
    let line = jvm_args::read(args, installation::variable);
    let line = match line.and_then(|line| line.expect_script(&["mqnamesrv", "mqcontroller"])) {
        Ok(line) => line,
        Err(e) => return failed(&e),
    };
    let only_controller = only_controller || line.script == Some("mqcontroller");
    let matches = command(only_controller).try_get_matches_from(line.args);
    let args = match matches.and_then(|matches| NamesrvArgs::from_arg_matches(&matches)) {
        Ok(args) => args,
        Err(e) => {
            let _ = e.print();
            return ExitCode::from(u8::try_from(e.exit_code()).unwrap_or(2));
        }
    };
    if args.health_check {
        return health::check();
    }
    for warning in &line.warnings {
        eprintln!("mqnamesrv: warning: {warning}");
    }
    if args.keys {
        print!("{}", NamesrvConfig::key_table());
        return ExitCode::SUCCESS;
    }
    let file = args.config_file.map(installation::resolve);
    let (mut config, warnings) =
        match NamesrvConfig::load(file.as_deref(), |name| line.properties.variable(name)) {
            Ok(loaded) => loaded,
            Err(e) => return failed(&e),
        };
    for warning in &warnings {
        eprintln!("mqnamesrv: warning: {warning}");
    }
    config.tls_options = line.properties.tls();
    if args.print_config {
        print!("{}", config.to_properties());
        return ExitCode::SUCCESS;
    }
    let filter = EnvFilter::try_from_env("ROCKETMQ_LOG").unwrap_or_else(|_| EnvFilter::new("info"));
    let plain = std::env::var_os("NO_COLOR").is_some() || !std::io::stderr().is_terminal();
    // Setting the subscriber fails when the process has one already (tests, embedding). That is
    // fine.
    let _ = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(!plain)
        .with_target(false)
        .try_init();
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

async fn run(
    config: NamesrvConfig,
    only_controller: bool,
) -> Result<(), Box<dyn std::error::Error>> {
    // This comes before the line of success, because a script may send the signal as soon as it
    // reads that line.
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let kv_directory = config.kv_config_path.parent().map(storage::check_writable);
    let (name, server) = if only_controller {
        (
            "Controller Server",
            NameServer::start_controller(config).await?,
        )
    } else {
        ("Name Server", NameServer::start(config).await?)
    };
    if let Some(Err(error)) = kv_directory.filter(|_| !only_controller) {
        tracing::warn!("order topics and other KV entries cannot be saved, because {error}");
    }
    health::serve(None, server.liveness_probe());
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
