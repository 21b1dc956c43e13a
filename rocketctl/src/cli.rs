//! Parses the command line and dispatches to the commands. The exit code is 0 on success, 1 on
//! failure and 2 on a usage error.

use std::convert::Infallible;
use std::ffi::OsString;
use std::process::ExitCode;

use ::admin::AdminError;
use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use config::start_command;
use protocol::response_code::{REQUEST_CODE_NOT_SUPPORTED, SYSTEM_ERROR};
use remoting::connection::InvokeError;

use crate::backup::BackupCommand;
use crate::client::{
    CliCredentialSources, block_on, local_cluster_of, local_pod_at, set_credential_sources,
};
use crate::console::{self, ConsoleArgs};
use crate::convert::ConvertArgs;
use crate::global_args::GlobalArgs;
use crate::local::commands::{self, DownArgs, LogsArgs, StatusArgs, UpArgs};
use crate::message::{ConsumeArgs, SendArgs};
use crate::servers::MulticallProgram;
use crate::signals::exit_on_stop_signal;
use crate::standalone::{self, StandaloneArgs};
use crate::state::local_broker;
use crate::{admin, help, kubernetes, mqadmin, output};

/// Runs RocketMQ clusters on this computer, and manages any RocketMQ cluster.
#[derive(Parser, Debug)]
#[command(name = "rocketctl", version, max_term_width = 120)]
struct Cli {
    #[command(flatten)]
    global: GlobalArgs,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Start a RocketCluster on this computer, or apply files to a running one
    Up(UpArgs),
    /// Stop a local cluster and keep its data
    Down(DownArgs),
    /// Show the pods of local clusters or, with -n, the brokers of any cluster
    Status(StatusArgs),
    /// Show the logs of a local cluster
    Logs(LogsArgs),
    /// Run all servers and the console in one process, for application tests
    Standalone(StandaloneArgs),
    /// Print a shell completion script
    Completion {
        /// The shell that will load the script
        shell: clap_complete::Shell,
    },
    /// Convert rocketmq-operator, KubeBlocks or StatefulSet manifests to a RocketCluster
    Convert(ConvertArgs),
    /// Verify or compare the stores of stopped brokers, or convert a Java DLedger store
    #[command(subcommand)]
    Store(crate::store::StoreCommand),
    /// Send messages
    Send(SendArgs),
    /// Print messages as they arrive
    Consume(ConsumeArgs),
    /// Create, list, describe and delete topics
    #[command(subcommand)]
    Topic(admin::topic::TopicCommand),
    /// Show clusters and their brokers
    #[command(subcommand)]
    Cluster(admin::cluster::ClusterCommand),
    /// Show and configure brokers
    #[command(subcommand)]
    Broker(admin::broker::BrokerCommand),
    /// Make another member the master of its broker group
    Promote(admin::failover::PromoteToMasterArgs),
    /// Show stored messages
    #[command(subcommand)]
    Message(admin::message::MessageCommand),
    /// List and resend the messages that a consumer group has failed to consume
    #[command(subcommand)]
    DeadLetter(admin::dead_letter::DeadLetterCommand),
    /// List and diagnose consumer groups, and reset their offsets
    #[command(subcommand)]
    Consumer(admin::consumer::ConsumerCommand),
    /// Create, list and delete users, and import them from another broker
    #[command(subcommand)]
    User(admin::user::UserCommand),
    /// Limit the rates, connections and polls of users, topics and consumer groups
    #[command(subcommand)]
    Quota(admin::quota::QuotaCommand),
    /// Back up a broker group, and restore it to a point in time
    #[command(subcommand)]
    Backup(BackupCommand),
    /// Check a cluster, and report problems and how to fix them
    Health(admin::health::HealthArgs),
    /// Serve the web console
    Console(ConsoleArgs),
    /// Put load on a broker and measure its performance
    #[cfg(target_os = "linux")]
    #[command(subcommand)]
    Bench(crate::bench::BenchCommand),
    /// Run a name server (see `rocketctl mqnamesrv -h`)
    #[command(name = "mqnamesrv", disable_help_flag = true)]
    NameServer(#[command(flatten)] PassthroughArgs),
    /// Run a controller without a name server, as in `rocketctl mqcontroller -c FILE`
    #[command(name = "mqcontroller", disable_help_flag = true)]
    Controller(#[command(flatten)] PassthroughArgs),
    /// Run a broker (see `rocketctl mqbroker -h`)
    #[command(name = "mqbroker", disable_help_flag = true)]
    Mqbroker(#[command(flatten)] PassthroughArgs),
    /// Run mqadmin's commands, with the same output (see `rocketctl mqadmin -h`)
    #[command(name = "mqadmin", visible_alias = "admin", disable_help_flag = true)]
    Mqadmin(#[command(flatten)] PassthroughArgs),
    /// Manage clusters in Kubernetes (also available as `kubectl rocket`)
    #[command(name = "kubectl-rocket", disable_help_flag = true)]
    Plugin(#[command(flatten)] PassthroughArgs),
    /// Stop all name servers or brokers on this computer (see `rocketctl mqshutdown -h`)
    #[command(name = "mqshutdown", disable_help_flag = true)]
    Shutdown(#[command(flatten)] PassthroughArgs),
}

impl Command {
    fn handles_stop_signals(&self) -> bool {
        match self {
            Self::Up(_) | Self::Standalone(_) | Self::Console(_) | Self::Consume(_) => true,
            Self::Backup(command) => command.is_agent(),
            _ => false,
        }
    }

    fn needs_registered_brokers(&self) -> bool {
        matches!(
            self,
            Self::Send(_)
                | Self::Consume(_)
                | Self::Topic(_)
                | Self::Message(_)
                | Self::Consumer(_)
                | Self::DeadLetter(_)
        )
    }

    /// Returns the reason why a global option has no effect on this command, or `None` if the
    /// option has an effect. `option` is the option's clap ID.
    ///
    /// It is a usage error to pass an option that has no effect, because the command would act on a
    /// different cluster than the user expects.
    fn unsupported_option_reason(&self, option: &str) -> Option<&'static str> {
        match (self, option) {
            (Self::Up(_), "local") => Some("the file determines the cluster"),
            (Self::Up(_) | Self::Down(_) | Self::Logs(_), "namesrv") => {
                Some("it works only with clusters that run on this computer")
            }
            (Self::Standalone(_), _) => Some("it runs its own servers"),
            (Self::Convert(_) | Self::Store(_), _) => Some("it only works on files"),
            #[cfg(target_os = "linux")]
            (Self::Bench(_), "namesrv") => Some("specify the broker with --broker"),
            _ => None,
        }
    }
}

/// Placeholder arguments that let a command appear in the help. [`MulticallProgram::pick`] handles
/// these commands before the command line is parsed.
#[derive(Args, Debug)]
struct PassthroughArgs {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, hide = true)]
    _args: Vec<String>,
}

/// Runs the program that `args` select, and returns its exit code.
pub fn main(mut args: Vec<OsString>) -> ExitCode {
    let is_health_probe = args
        .get(1)
        .is_some_and(|first| first == container::health::OPTION);
    if is_health_probe {
        return container::health::check();
    }

    // Command lines written for Apache's image wrap the program in a shell, as in `sh mqbroker`.
    // Strip that wrapper, unless the arguments already select a program.
    if MulticallProgram::pick(&args).is_none() {
        args = match start_command::unwrap(args, &container::installation::variable) {
            Ok(args) => args,
            Err(error) => return finish("rocketctl", Err(error.into())),
        };
    }

    match MulticallProgram::pick(&args) {
        Some((MulticallProgram::Admin, args)) => run_mqadmin(args),
        Some((MulticallProgram::Plugin, args)) => run_kubectl_plugin(args),
        Some((program, args)) => program.run(args),
        None => run_rocketctl(&args),
    }
}

fn run_mqadmin(args: &[OsString]) -> ExitCode {
    match mqadmin::parse(args) {
        Ok(call) => {
            report_healthy();
            let result = exit_on_stop_signal().and_then(|()| mqadmin::run(call));
            finish("mqadmin", result)
        }
        Err(e) => print_parse_error(&e),
    }
}

fn run_kubectl_plugin(args: &[OsString]) -> ExitCode {
    output::outlive_reader();
    match kubernetes::parse(args) {
        Ok(cli) => finish("kubectl rocket", kubernetes::run(cli)),
        Err(e) => print_parse_error(&e),
    }
}

fn run_rocketctl(args: &[OsString]) -> ExitCode {
    let code = run_arguments(args);

    // A failure of the `health` command needs its own exit code, because the codes 1 and 2 mean
    // that the cluster is unhealthy. (For an unhealthy cluster, the process has already exited.)
    // The failure may be a usage error, so parse the arguments leniently to find out whether the
    // command is `health`.
    let lenient_parser = Cli::command().ignore_errors(true);
    let is_health = |matches: ArgMatches| matches.subcommand_name() == Some("health");
    if code != ExitCode::SUCCESS
        && lenient_parser
            .try_get_matches_from(args)
            .is_ok_and(is_health)
    {
        return ExitCode::from(admin::health::EXIT_UNKNOWN);
    }
    code
}

/// Parses and runs one of `rocketctl`'s own commands.
fn run_arguments(args: &[OsString]) -> ExitCode {
    let cli = match parse(args) {
        Ok(cli) => cli,
        Err(e) => return print_parse_error(&e),
    };

    let global = cli.global.clone();
    let needs_brokers = cli.command.needs_registered_brokers();

    // If the command fails while no broker is registered, report the missing brokers as the cause.
    // Skip this check if the command failed because a server did not answer, since the error then
    // already names the real cause.
    let result = run(cli).map_err(|error| {
        let is_unanswered = error
            .chain()
            .any(|cause| matches!(cause.downcast_ref(), Some(AdminError::Invoke(_))));
        if needs_brokers && !is_unanswered {
            missing_brokers_error(&global).unwrap_or(error)
        } else {
            error
        }
    });
    finish("rocketctl", result)
}

/// Starts answering the container's health check, always with "healthy". A container that runs
/// neither a broker nor a name server is healthy as long as its command runs.
fn report_healthy() {
    container::health::serve(None, || Ok::<(), Infallible>(()));
}

/// Parses `rocketctl`'s own command line, and rejects global options that have no effect on the
/// command.
fn parse(args: &[OsString]) -> Result<Cli, clap::Error> {
    let matches = help::decorate(Cli::command()).try_get_matches_from(args)?;
    let mut cli = Cli::from_arg_matches(&matches).map_err(|e| e.format(&mut Cli::command()))?;

    cli.global.is_remote = is_given(&matches, "namesrv");
    if cli.global.local.is_some() && !cli.global.is_remote {
        // `--local` takes precedence over the `NAMESRV_ADDR` environment variable.
        cli.global.namesrv = None;
    }

    // Reject an option that has no effect only if the option was given on the command line. A value
    // from an environment variable may be meant for other commands, so that value is just ignored.
    for (option, flag) in [("namesrv", "-n"), ("local", "--local")] {
        if is_given(&matches, option)
            && let Some(reason) = cli.command.unsupported_option_reason(option)
        {
            let name = matches.subcommand_name().unwrap_or_default();
            let message = format!("`rocketctl {name}` does not use {flag}: {reason}");
            return Err(Cli::command().error(ErrorKind::ArgumentConflict, message));
        }
    }
    Ok(cli)
}

/// Whether the option was written on the command line, rather than taken from the environment.
fn is_given(matches: &ArgMatches, option: &str) -> bool {
    matches.value_source(option) == Some(ValueSource::CommandLine)
}

/// Prints the error, if there is one, and returns the exit code.
fn finish(program: &str, result: anyhow::Result<()>) -> ExitCode {
    let Err(e) = result else {
        return ExitCode::SUCCESS;
    };
    if is_closed_pipe(&e) {
        return ExitCode::SUCCESS;
    }

    if program == "mqadmin" {
        eprintln!("{program}: {e:#}");
    } else {
        eprintln!("{program}: {}", format_error(&e));
    }
    ExitCode::FAILURE
}

/// Formats an error and its causes for the user. The pods of a local cluster are shown by name, and
/// generic response codes are omitted.
fn format_error(error: &anyhow::Error) -> String {
    let server_name = |address: &String| local_pod_at(address).unwrap_or_else(|| address.clone());
    let causes = error.chain().map(|cause| match cause.downcast_ref() {
        Some(AdminError::Invoke(InvokeError::Timeout(address, limit))) => {
            InvokeError::Timeout(server_name(address), *limit).to_string()
        }
        Some(AdminError::Invoke(InvokeError::Closed(address))) => {
            InvokeError::Closed(server_name(address)).to_string()
        }
        Some(AdminError::Refused {
            address,
            code: SYSTEM_ERROR | REQUEST_CODE_NOT_SUPPORTED,
            remark,
        }) if !remark.is_empty() => format!("{} refuses: {remark}", server_name(address)),
        _ => cause.to_string(),
    });
    Vec::from_iter(causes).join(": ")
}

/// Returns an error if no broker is registered with the name servers. Without brokers, all topics
/// and groups appear to be missing, so a command's own error would hide the real cause of its
/// failure.
fn missing_brokers_error(global: &GlobalArgs) -> Option<anyhow::Error> {
    let name_servers = global.name_servers().ok()?;
    let cluster_info = block_on(async {
        let admin = crate::client::admin(&name_servers).with_timeout(admin::names::PROBE_TIMEOUT);
        Ok(admin.cluster_info().await?)
    });

    let hint = match local_cluster_of(&name_servers) {
        Some(_) => "`rocketctl status` shows why",
        None => "start one, and check its namesrvAddr",
    };
    let is_empty = cluster_info.ok()?.broker_addr_table.is_empty();
    is_empty.then(|| anyhow::anyhow!("no broker is registered with {name_servers}: {hint}"))
}

/// Prints the text that clap has produced, which is a usage error, the help or the version. Returns
/// the matching exit code.
fn print_parse_error(error: &clap::Error) -> ExitCode {
    let _ = error.print();
    ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(2))
}

/// Whether `error` means that the program reading our output has exited, as in
/// `rocketctl … | head`. Such an error does not count as a failure.
fn is_closed_pipe(error: &anyhow::Error) -> bool {
    error.chain().any(|c| {
        c.downcast_ref::<std::io::Error>()
            .is_some_and(|e| e.kind() == std::io::ErrorKind::BrokenPipe)
    })
}

/// Sets up the health check, signal handling, credentials and output for the command.
fn prepare_process(cli: &Cli) -> anyhow::Result<()> {
    let global = &cli.global;

    // `standalone` answers the health check itself.
    if !matches!(cli.command, Command::Standalone(_)) {
        report_healthy();
    }
    if !cli.command.handles_stop_signals() {
        exit_on_stop_signal()?;
    }

    // Backup commands do not connect to a RocketMQ server, so they need no credentials. Reading the
    // credentials would even fail in the backup sidecar, which has a secret key (to verify the
    // operator's requests) but no access key.
    if !matches!(cli.command, Command::Backup(_) | Command::Completion { .. }) {
        set_credential_sources(CliCredentialSources {
            prefers_local_credentials: matches!(cli.command, Command::Up(_) | Command::Status(_)),
            ..global.credential_sources()?
        });
    }

    // `consume` and `logs` exist only for their output and may run forever, so they must exit when
    // their output pipe is closed. All other commands keep running after the pipe is closed.
    if !matches!(cli.command, Command::Consume(_) | Command::Logs(_)) {
        output::outlive_reader();
    }

    Ok(())
}

/// Sets up the process, including its signal handling and credentials, and then runs the selected
/// command.
fn run(cli: Cli) -> anyhow::Result<()> {
    prepare_process(&cli)?;

    let global = &cli.global;
    match cli.command {
        Command::Up(args) => commands::up(&global.data_root()?, &args),
        Command::Down(mut args) => {
            args.cluster = global.local_cluster(args.cluster);
            commands::down(&global.data_root()?, &args)
        }
        Command::Status(args) => run_status(global, args),
        Command::Logs(mut args) => {
            args.cluster = global.local_cluster(args.cluster);
            commands::logs(&global.data_root()?, &args)
        }
        Command::Standalone(args) => standalone::run(&args),
        Command::Convert(args) => crate::convert::run(&args),
        Command::Store(command) => crate::store::run(&command),
        Command::Send(args) => block_on(crate::message::send(&global.name_servers()?, &args)),
        Command::Consume(args) => block_on(crate::message::consume(&global.name_servers()?, &args)),
        Command::Topic(command) => block_on(admin::topic::run(global, command)),
        Command::Cluster(command) => {
            block_on(admin::cluster::run(&global.name_servers()?, command))
        }
        Command::Broker(command) => block_on(admin::broker::run(global, command)),
        Command::Promote(args) => {
            let admin = crate::client::admin(&global.name_servers()?);
            block_on(admin::failover::promote(&admin, &args))
        }
        Command::Message(command) => {
            block_on(admin::message::run(&global.name_servers()?, command))
        }
        Command::Consumer(command) => {
            block_on(admin::consumer::run(&global.name_servers()?, command))
        }
        Command::DeadLetter(command) => {
            block_on(admin::dead_letter::run(&global.name_servers()?, command))
        }
        Command::Completion { shell } => print_completion(shell),
        Command::Quota(command) => block_on(admin::quota::run(global, command)),
        Command::User(command) => block_on(admin::user::run(global, command)),
        Command::Backup(command) => block_on(crate::backup::run(&command)),
        Command::Health(args) => {
            let exit_code = block_on(admin::health::run(&global.name_servers()?, &args))?;
            std::process::exit(exit_code)
        }
        Command::Console(args) => console::run(&global.name_servers()?, &args),
        #[cfg(target_os = "linux")]
        Command::Bench(command) => {
            // Look for the broker in a running local cluster. Finding none is no error, because
            // `bench` then takes its target from its own options.
            let local_target = global
                .data_root()
                .and_then(|root| local_broker(&root, global.local.as_deref(), command.broker()));
            crate::bench::run(&command, local_target.ok())
        }
        // Normally `MulticallProgram::pick` recognizes these commands by the first argument, and
        // runs them. They reach this function only if an option precedes the command's name.
        Command::NameServer(_)
        | Command::Controller(_)
        | Command::Mqbroker(_)
        | Command::Mqadmin(_)
        | Command::Plugin(_)
        | Command::Shutdown(_) => {
            anyhow::bail!(
                "this command must be the first argument, before all options, as in `rocketctl mqbroker -c FILE`"
            )
        }
    }
}

/// Shows the brokers of a remote cluster if one is selected, and otherwise the local clusters.
fn run_status(global: &GlobalArgs, mut args: StatusArgs) -> anyhow::Result<()> {
    let is_remote =
        global.is_remote || (args.cluster.is_none() && global.has_remote_name_servers());
    if !is_remote {
        args.cluster = global.local_cluster(args.cluster);
        return commands::status(&global.data_root()?, &args);
    }

    anyhow::ensure!(
        args.cluster.is_none() && global.local.is_none(),
        "-n cannot be combined with the name of a local cluster"
    );
    let list_args = admin::cluster::ClusterListArgs::new(args.output);
    let command = admin::cluster::ClusterCommand::List(list_args);
    block_on(admin::cluster::run(&global.name_servers()?, command))
}

fn print_completion(shell: clap_complete::Shell) -> anyhow::Result<()> {
    // Generate into a buffer, because the generator panics if the output is closed.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "rocketctl", &mut script);
    output::print(&String::from_utf8(script)?);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_sound() {
        Cli::command().debug_assert();
    }

    #[test]
    fn every_command_and_argument_has_help() {
        let mut open = vec![
            Cli::command(),
            mqadmin::parser(),
            kubernetes::KubectlPluginCli::command(),
        ];
        while let Some(command) = open.pop() {
            assert!(command.get_about().is_some(), "{command}");
            for arg in command.get_arguments().filter(|arg| !arg.is_hide_set()) {
                let id = arg.get_id();
                assert!(arg.get_help().is_some(), "{command}: {id}");
                assert_eq!(
                    arg.get_help_heading() == Some("Global options"),
                    arg.is_global_set(),
                    "{command}: {id}"
                );
            }
            open.extend(command.get_subcommands().cloned());
        }
    }

    /// The width of the help when it is not written to a terminal.
    const PIPED_WIDTH: usize = 100;

    #[test]
    fn every_help_fits_its_width() {
        let mut open = vec![
            help::decorate(Cli::command()),
            mqadmin::parser(),
            kubernetes::KubectlPluginCli::command(),
        ];
        open.iter_mut().for_each(clap::Command::build);
        let mut long = Vec::new();

        while let Some(command) = open.pop() {
            let mut command = command.term_width(PIPED_WIDTH);
            let text = format!("{}\n{}", command.render_help(), command.render_long_help());
            let lines = text
                .lines()
                .filter(|line| line.chars().count() > PIPED_WIDTH);
            long.extend(lines.map(|line| format!("{command}: {line}")));
            open.extend(command.get_subcommands().cloned());
        }

        assert!(long.is_empty(), "{long:#?}");
        for example in help::EXAMPLES {
            assert!(
                format!("  rocketctl {example}").len() <= PIPED_WIDTH,
                "{example}"
            );
        }
    }

    #[test]
    fn the_help_has_every_command_and_valid_examples() {
        let help = is_command(&["rocketctl", "-h"]).unwrap_err().to_string();
        for command in Cli::command().get_subcommands() {
            assert!(help.contains(&format!("\n  {command} ")), "{command}");
        }
        assert!(help.contains("--namesrv"), "{help}");
        for example in [help::EXAMPLES, help::FIRST_STEPS].concat() {
            let line = format!("rocketctl {example}");
            let words: Vec<&str> = line.split(' ').take_while(|word| *word != ">").collect();
            if let Err(error) = is_command(&words) {
                assert_eq!(error.kind(), ErrorKind::DisplayHelp, "{line}: {error}");
            }
        }
        let help = is_command(&["rocketctl", "consume", "-h"])
            .unwrap_err()
            .to_string();
        assert!(help.contains("rocketctl consume -t") && !help.contains("rocketctl consumer"));
    }

    #[test]
    fn an_option_without_effect_is_refused() {
        for (line, refused) in [
            ("status -n mq:9876", false),
            ("-n mq:9876 topic list", false),
            ("status --local demo", false),
            ("up -f x.yaml -n mq:9876", true),
            ("up -f x.yaml --local demo", true),
            ("-n mq:9876 down", true),
            ("logs -n mq:9876", true),
            ("standalone -n mq:9876", true),
            ("convert -f x.yaml -n mq:9876", true),
            ("bench send -n mq:9876", true),
        ] {
            let words = ["rocketctl"].into_iter().chain(line.split(' '));
            let args: Vec<OsString> = words.map(OsString::from).collect();
            match parse(&args) {
                Ok(_) => assert!(!refused, "{line}"),
                Err(e) => assert!(refused && e.to_string().contains("does not use"), "{e}"),
            }
        }
    }

    /// Checks that `words` name a command that exists in this version of `rocketctl`.
    fn is_command(words: &[&str]) -> Result<(), clap::Error> {
        let args: Vec<OsString> = words.iter().map(OsString::from).collect();
        match MulticallProgram::pick(&args) {
            Some((MulticallProgram::Admin, args)) => mqadmin::parse(args).map(drop),
            Some((MulticallProgram::Plugin, args)) => kubernetes::parse(args).map(drop),
            Some(_) => Ok(()),
            None => parse(&args).map(drop),
        }
    }

    /// The operator generates the console pod's command line, and only this test checks that
    /// `rocketctl` accepts it.
    #[test]
    fn the_operators_console_command_line_is_accepted() {
        use operator_core::build::{CONSOLE_PORT, build};
        use operator_core::validate::{OperatorDefaults, validate};

        let cluster = serde_json::json!({
            "apiVersion": "rocketcluster.io/v1beta1", "kind": "RocketCluster", "metadata": {"name": "demo"},
            "spec": {"mode": "single-master", "console": {"allowChanges": true, "ingress": {"path": "/mq/"}}},
        });
        let cluster = serde_json::from_value(cluster).unwrap();
        let objects = build(&validate(&cluster, &OperatorDefaults::default()).unwrap());
        let pod = objects.deployments[0].spec.clone().unwrap().template.spec;
        let args = pod.unwrap().containers[0].args.clone().unwrap();
        let words: Vec<&str> = args.iter().map(String::as_str).collect();
        is_command(&[&["rocketctl"], words.as_slice()].concat()).unwrap();
        assert_eq!(CONSOLE_PORT, i32::from(::console::DEFAULT_PORT));
    }

    #[test]
    fn the_console_of_the_compose_example_listens_on_its_published_port() {
        let file = include_str!("../../examples/compose/2m-2s-sync/docker-compose.yml");
        let file: serde_json::Value = serde_saphyr::from_str(file).unwrap();
        let service = &file["services"]["console"];
        let command = service["command"].as_array().unwrap();
        let mut words = vec!["rocketctl"];
        words.extend(command.iter().map(|word| word.as_str().unwrap()));
        is_command(&words).unwrap();
        assert!(words.contains(&"--listen=0.0.0.0:8080"));
        assert_eq!(service["ports"][0], "8080:8080");
    }

    #[test]
    fn the_commands_that_help_with_an_alert_exist() {
        let page = include_str!("../../docs/monitoring.md");
        // Commands appear both as whole example lines and inside sentences.
        let examples = page.lines().map(|line| line.split("  #").next().unwrap());
        let mut seen = 0;
        for text in examples.chain(page.split('`')) {
            let words: Vec<&str> = text.split_whitespace().collect();
            let words = match words.as_slice() {
                ["kubectl", "rocket", _, ..] => [&["kubectl-rocket"], &words[2..]].concat(),
                ["rocketctl", _, ..] => words,
                _ => continue,
            };
            if let Err(error) = is_command(&words) {
                panic!("{text}: {error}");
            }
            seen += 1;
        }
        assert!(seen > 20, "{seen}");
    }
}
