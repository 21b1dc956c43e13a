//! `rocketctl mqadmin COMMAND …` has the commands of Apache's `mqadmin`, with the same options. The
//! output matches that of `mqadmin` 5.3, because scripts parse it. Unlike Apache's tool,
//! `rocketctl` reports an error in one sentence and with an exit code.
//!
//! Each file of this module has a table of its commands. A row holds a command's name, its options,
//! and the function that implements it. To add a command, add a row and write that function.

mod accounts;
mod broker;
mod cluster;
mod consumer;
mod controller;
mod export;
mod java;
mod lite;
mod message;
mod namesrv;
mod offset;
mod produce;
mod topic;
mod users;

use std::ffi::OsString;
use std::pin::Pin;
use std::str::FromStr;
use std::time::Duration;

use admin::{AdminClient, AdminError};
use anyhow::{Result, bail};
use clap::error::ErrorKind;
use clap::{Arg, ArgAction, ArgGroup, ArgMatches, Args as _, FromArgMatches as _};
use remoting::RemotingClient;

use self::java::ResultTable;
use crate::global_args::GlobalArgs;
use crate::output::OutputFormat;

type CommandFuture = Pin<Box<dyn Future<Output = Result<()>>>>;

/// The definition of one `mqadmin` command: its name, help, options and implementation.
struct CommandSpec {
    name: &'static str,
    about: &'static str,
    options: &'static [OptionSpec],
    /// The long names of the options of which the user must give at least one.
    requires_one_of: &'static [&'static str],
    /// Whether the command has a result that `--output json` can show.
    has_json_output: bool,
    run: fn(CommandContext) -> CommandFuture,
}

impl CommandSpec {
    /// Defines a command that prints only text, not JSON or YAML. Most such commands change
    /// something in the cluster.
    const fn action(
        name: &'static str,
        about: &'static str,
        options: &'static [OptionSpec],
        run: fn(CommandContext) -> CommandFuture,
    ) -> Self {
        Self {
            name,
            about,
            options,
            requires_one_of: &[],
            has_json_output: false,
            run,
        }
    }

    /// A command whose result can also be printed as JSON or YAML, with `--output`.
    const fn query(
        name: &'static str,
        about: &'static str,
        options: &'static [OptionSpec],
        run: fn(CommandContext) -> CommandFuture,
    ) -> Self {
        Self {
            has_json_output: true,
            ..Self::action(name, about, options, run)
        }
    }

    /// Requires at least one of the options with these long names.
    const fn one_of(mut self, names: &'static [&'static str]) -> Self {
        self.requires_one_of = names;
        self
    }
}

/// An option of a command. It has the same short and long name as in Apache's `mqadmin`.
struct OptionSpec {
    short: Option<char>,
    long: &'static str,
    kind: OptionKind,
    help: &'static str,
}

#[derive(Clone, Copy, PartialEq)]
enum OptionKind {
    /// The option has no value.
    Flag,
    /// The option is optional and has a value.
    Value,
    /// The option is required and has a value.
    Required,
}

const fn flag(short: char, long: &'static str, help: &'static str) -> OptionSpec {
    opt(Some(short), long, OptionKind::Flag, help)
}

const fn value(short: char, long: &'static str, help: &'static str) -> OptionSpec {
    opt(Some(short), long, OptionKind::Value, help)
}

const fn required(short: char, long: &'static str, help: &'static str) -> OptionSpec {
    opt(Some(short), long, OptionKind::Required, help)
}

const fn opt(
    short: Option<char>,
    long: &'static str,
    kind: OptionKind,
    help: &'static str,
) -> OptionSpec {
    OptionSpec {
        short,
        long,
        kind,
        help,
    }
}

const BROKER: OptionSpec = value('b', "brokerAddr", "Broker address, host:port");
const CLUSTER: OptionSpec = value('c', "clusterName", "Every master of this cluster");
const TOPIC: OptionSpec = required('t', "topic", "Topic name");
/// The `-c` option. It names another topic, whose route the command uses to find the brokers. The
/// option is needed for light queues (as used by rocketmq-mqtt), because they have no route of
/// their own.
const ROUTE_TOPIC: OptionSpec = value(
    'c',
    "cluster",
    "Another topic, or the cluster's name, whose route is taken",
);

/// The commands of Apache's `mqadmin` that `rocketctl` does not support. Each pair has a reason,
/// and the commands that are unsupported for that reason.
const UNSUPPORTED_COMMANDS: [(&str, &[&str]); 6] = [
    (
        "static topics are created with Apache's mqadmin, and cannot be remapped",
        &["updateStaticTopic", "remappingStaticTopic"],
    ),
    (
        "brokers run in no container",
        &["addBroker", "removeBroker"],
    ),
    (
        "the controller is a part of the name servers: see getNamesrvConfig",
        &["getControllerConfig", "updateControllerConfig"],
    ),
    (
        "a master copies what it lacks from its slaves by itself",
        &["resetMasterFlushOffset"],
    ),
    (
        "brokers keep no RocksDB",
        &[
            "exportPopRecord",
            "exportMetadataInRocksDB",
            "rocksDBConfigToJson",
            "checkRocksdbCqWriteProgress",
        ],
    ),
    (
        "compacted topics have no log of their own",
        &["dumpCompactionLog"],
    ),
];

fn commands() -> impl Iterator<Item = &'static CommandSpec> {
    [
        cluster::COMMANDS,
        topic::COMMANDS,
        broker::COMMANDS,
        consumer::COMMANDS,
        offset::COMMANDS,
        message::COMMANDS,
        lite::COMMANDS,
        produce::COMMANDS,
        namesrv::COMMANDS,
        controller::COMMANDS,
        export::COMMANDS,
        accounts::COMMANDS,
        users::COMMANDS,
    ]
    .into_iter()
    .flatten()
}

/// The options with which a command was called, and the client that sends its requests.
struct CommandContext {
    matches: ArgMatches,
    admin: AdminClient,
    output: OutputFormat,
}

impl CommandContext {
    /// Returns the value of an option, with surrounding whitespace removed.
    fn get(&self, long: &str) -> Option<&str> {
        self.matches.get_one::<String>(long).map(|v| v.trim())
    }

    /// The value of a required option.
    fn require(&self, long: &str) -> &str {
        self.get(long).unwrap_or_default()
    }

    /// Whether a flag is set.
    fn has(&self, long: &str) -> bool {
        self.matches.get_flag(long)
    }

    fn number<T: FromStr>(&self, long: &str) -> Result<Option<T>> {
        self.get(long)
            .map(|text| {
                text.parse()
                    .map_err(|_| anyhow::anyhow!("--{long} {text}: expected a number"))
            })
            .transpose()
    }

    fn require_number<T: FromStr>(&self, long: &str) -> Result<T> {
        self.number(long)?
            .ok_or_else(|| anyhow::anyhow!("expected --{long}"))
    }

    /// Parses the value of an option like Java's `Boolean.parseBoolean`: every value except "true"
    /// is false.
    fn parse_bool(&self, long: &str) -> Option<bool> {
        self.get(long).map(|text| text.eq_ignore_ascii_case("true"))
    }

    /// Returns the value of a time option in milliseconds since 1970. See [`java::parse_time`] for
    /// the accepted formats.
    fn time(&self, long: &str) -> Result<Option<i64>> {
        self.get(long).map(java::parse_time).transpose()
    }

    /// Returns the broker address given in the option `broker_option`. If that option is absent,
    /// returns the addresses of all masters of the cluster given in `cluster_option`. Both
    /// arguments are long option names.
    async fn masters(&self, broker_option: &str, cluster_option: &str) -> Result<Vec<String>> {
        if let Some(address) = self.get(broker_option) {
            return Ok(vec![address.to_owned()]);
        }

        let Some(cluster) = self.get(cluster_option) else {
            bail!("expected --{broker_option} or --{cluster_option}")
        };
        let masters = self.admin.masters(Some(cluster)).await?;
        if masters.is_empty() {
            bail!("cluster {cluster} has no master now");
        }
        Ok(masters.into_values().collect())
    }

    fn show(&self, listing: &ResultTable) -> Result<()> {
        self.output
            .show(&listing.json(), || crate::output::print(&listing.text()))
    }
}

/// Runs a command repeatedly with a pause of `interval_seconds`, until it fails. Without an
/// interval, runs it once.
async fn repeat(
    interval_seconds: Option<u64>,
    mut run_once: impl AsyncFnMut() -> Result<()>,
) -> Result<()> {
    loop {
        run_once().await?;
        let Some(interval_seconds) = interval_seconds else {
            return Ok(());
        };
        tokio::time::sleep(Duration::from_secs(interval_seconds)).await;
    }
}

pub(crate) fn parser() -> clap::Command {
    let mut parser = GlobalArgs::augment_args(clap::Command::new("mqadmin"))
        .mut_arg("namesrv", |arg| arg.visible_alias("namesrvAddr"))
        .version(env!("CARGO_PKG_VERSION"))
        .about("The commands of upstream's mqadmin, for any cluster")
        .max_term_width(120)
        .subcommand_required(true)
        .arg_required_else_help(true);
    for command in commands() {
        parser = parser.subcommand(subcommand(command));
    }
    parser
}

/// The usage line of a command. It uses short options, because the long ones do not fit into a
/// line.
fn usage(command: &CommandSpec) -> String {
    let shortest = |option: &OptionSpec| match option.short {
        Some(letter) => format!("-{letter}"),
        None => format!("--{}", option.long),
    };

    let mut usage = format!("mqadmin {} [OPTIONS]", command.name);
    let options = || command.options.iter();
    for option in options().filter(|option| option.kind == OptionKind::Required) {
        usage += &format!(" {} <VALUE>", shortest(option));
    }

    let choices: Vec<String> = options()
        .filter(|option| command.requires_one_of.contains(&option.long))
        .map(shortest)
        .collect();
    if !choices.is_empty() {
        usage += &format!(" <{}>", choices.join("|"));
    }
    usage
}

/// Builds the clap parser of a command. The parser has the command's own options, and `--output` if
/// the command supports JSON. It also requires at least one of the options in
/// `command.requires_one_of`.
fn subcommand(command: &CommandSpec) -> clap::Command {
    let mut parser = clap::Command::new(command.name)
        .about(command.about)
        .override_usage(usage(command));

    if command.has_json_output {
        let mut output_arg = Arg::new("output")
            .long("output")
            .value_parser(clap::builder::EnumValueParser::<OutputFormat>::new())
            .default_value("table")
            .help("How the result is shown");
        // Offer `-o` as the short form of `--output`, unless the command already uses `-o` for
        // another option, as in Apache's `mqadmin`.
        let is_short_taken = command
            .options
            .iter()
            .any(|option| option.short == Some('o'));
        if !is_short_taken {
            output_arg = output_arg.short('o');
        }
        parser = parser.arg(output_arg);
    }

    // Add the command's own options. A value may begin with a hyphen, as in `-1`.
    for option in command.options {
        let mut arg = Arg::new(option.long).long(option.long).help(option.help);
        if let Some(short) = option.short {
            arg = arg.short(short);
        }
        parser = parser.arg(match option.kind {
            OptionKind::Flag => arg.action(ArgAction::SetTrue),
            kind => arg
                .required(kind == OptionKind::Required)
                .value_name("VALUE")
                .allow_hyphen_values(true),
        });
    }

    if !command.requires_one_of.is_empty() {
        let group = ArgGroup::new("one of")
            .args(command.requires_one_of)
            .required(true)
            .multiple(true);
        parser = parser.group(group);
    }
    parser
}

/// Rewrites the spellings that Apache's `mqadmin` accepts but clap does not: a command name in a
/// different letter case, `-bn` for `--brokerName`, and long options with only one dash.
///
/// `args` consists of the program's name, the command and its options. If the command is unknown,
/// `args` is returned unchanged.
fn normalize_args(args: &[OsString]) -> Vec<OsString> {
    let mut args = args.to_vec();
    let Some(command) = args
        .get(1)
        .and_then(|name| name.to_str())
        .and_then(|name| commands().find(|command| command.name.eq_ignore_ascii_case(name)))
    else {
        return args;
    };
    args[1] = command.name.into();

    let accepts_bn = command
        .options
        .iter()
        .any(|o| o.long == "brokerName" && o.short.is_none());
    for arg in &mut args[2..] {
        // Apache's short option `-bn` has two letters, which clap does not support.
        if accepts_bn && arg == "-bn" {
            *arg = "--brokerName".into();
        }

        if let Some(text) = arg.to_str()
            && is_long_option_with_one_dash(command, text)
        {
            *arg = format!("-{text}").into();
        }
    }
    args
}

/// Whether `arg` is `-name` or `-name=value`, where `name` is a long option of `command`.
fn is_long_option_with_one_dash(command: &CommandSpec, arg: &str) -> bool {
    let Some(option) = arg.strip_prefix('-') else {
        return false;
    };
    let name = option.split_once('=').map_or(option, |(name, _value)| name);
    name.len() > 1 && (name == "namesrvAddr" || command.options.iter().any(|o| o.long == name))
}

/// A parsed and validated `mqadmin` command line.
pub(crate) struct ParsedCommand {
    command: &'static CommandSpec,
    matches: ArgMatches,
}

/// Parses `args`, which begin with the program's name.
pub(crate) fn parse(args: &[OsString]) -> Result<ParsedCommand, clap::Error> {
    let args = normalize_args(args);
    let command_name = args.get(1).and_then(|name| name.to_str());
    if let Some(name) = command_name
        && let Some(reason) = unsupported_reason(name)
    {
        let text = format!("{name} is not among these commands: {reason}\n");
        return Err(clap::Error::raw(ErrorKind::InvalidSubcommand, text));
    }

    parser()
        .try_get_matches_from(args)?
        .remove_subcommand()
        .and_then(|(name, matches)| {
            let command = commands().find(|command| command.name == name)?;
            Some(ParsedCommand { command, matches })
        })
        .ok_or_else(|| clap::Error::new(ErrorKind::MissingSubcommand))
}

/// Returns the reason why a command of Apache's `mqadmin` is unsupported, or `None` if the command
/// is not in [`UNSUPPORTED_COMMANDS`].
fn unsupported_reason(command_name: &str) -> Option<&'static str> {
    UNSUPPORTED_COMMANDS
        .iter()
        .find(|(_, names)| {
            names
                .iter()
                .any(|name| name.eq_ignore_ascii_case(command_name))
        })
        .map(|(reason, _)| *reason)
}

/// Connects to the cluster and runs a parsed command.
pub(crate) fn run(parsed: ParsedCommand) -> Result<()> {
    let ParsedCommand { command, matches } = parsed;
    let global = GlobalArgs::from_arg_matches(&matches)?;
    crate::client::set_credential_sources(global.credential_sources()?);

    // Commands for a single broker need no name server. So a failure to find a name server address
    // is not returned yet: the error stays in `name_servers_result`.
    let name_servers_result = global.name_servers();

    let output = if command.has_json_output {
        matches.get_one("output").copied().unwrap_or_default()
    } else {
        OutputFormat::Table
    };

    let result = crate::client::block_on(async {
        let name_servers = name_servers_result.as_deref().unwrap_or_default();
        // The client's credentials depend on which cluster it talks to.
        let cluster_address = server_named_by_options(&matches).unwrap_or(name_servers);
        let config = crate::client::client_config(cluster_address);
        let admin = AdminClient::new(RemotingClient::new(config), name_servers);
        (command.run)(CommandContext {
            matches,
            admin,
            output,
        })
        .await
    });

    // If the command failed for lack of a name server, return the error in `name_servers_result`
    // instead, because that error tells the user how to specify a name server.
    let lacked_name_server = result.as_ref().is_err_and(|error| {
        matches!(
            error.downcast_ref::<AdminError>(),
            Some(AdminError::NoNameServer)
        )
    });
    if lacked_name_server {
        name_servers_result?;
    }
    result
}

/// Returns the address of the broker or controller that is given in the options, if there is one.
fn server_named_by_options(matches: &ArgMatches) -> Option<&str> {
    [BROKER.long, controller::CONTROLLER.long]
        .into_iter()
        .find_map(|option| matches.try_get_one::<String>(option).ok().flatten())
        .map(|address| address.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<ParsedCommand, clap::Error> {
        let args: Vec<OsString> = text.split(' ').map(Into::into).collect();
        parse(&args)
    }

    #[test]
    fn every_command_definition_is_valid() {
        parser().debug_assert();
    }

    #[test]
    fn apache_spellings_of_commands_and_options_are_accepted() {
        let long = parsed("mqadmin UPDATETOPIC -clusterName C -topic=T -n h:1 -r 4").unwrap();
        assert_eq!(long.command.name, "updateTopic");
        let get = |name: &str| long.matches.get_one::<String>(name).map(String::as_str);
        assert_eq!(
            [
                get("clusterName"),
                get("topic"),
                get("namesrv"),
                get("readQueueNums")
            ],
            [Some("C"), Some("T"), Some("h:1"), Some("4")]
        );
        assert!(parsed("mqadmin sendMessage -t T -p -1").is_ok());

        // This command uses `-o` for one of Apache's options, not for `--output`.
        let own =
            parsed("mqadmin resetOffsetByTime -g G -t T -s now -b b:1 -q 0 -o 7 --output json");
        assert_eq!(
            own.unwrap().matches.get_one::<String>("offset").unwrap(),
            "7"
        );
    }

    #[test]
    fn usage_errors_are_reported_before_any_request() {
        for (text, expected) in [
            ("mqadmin updateTopic -t T", "--brokerAddr"),
            ("mqadmin deleteTopic -t T", "--clusterName"),
            ("mqadmin createUser -u me", "--password"),
            ("mqadmin getControllerConfig", "getNamesrvConfig"),
            ("mqadmin clusterLst", "clusterList"),
        ] {
            let error = parsed(text).err().map(|e| (e.exit_code(), e.to_string()));
            let (code, message) = error.unwrap_or_default();
            assert!(code == 2 && message.contains(expected), "{text}: {message}");
        }
    }

    /// All commands of upstream's `MQAdminStartup`, 4.9.8, 5.3.3 and 5.5.0.
    const UPSTREAM_COMMANDS: &str = "updateTopic updateTopicList deleteTopic updateSubGroup updateSubGroupList setConsumeMode deleteSubGroup updateBrokerConfig updateTopicPerm \
        topicRoute topicStatus topicClusterList addBroker removeBroker resetMasterFlushOffset brokerStatus queryMsgById queryMsgByKey queryMsgByUniqueKey queryMsgByOffset \
        queryMsgTraceById printMsg printMsgByQueue sendMsgStatus brokerConsumeStats producerConnection consumerConnection consumerProgress consumerStatus cloneGroupOffset \
        producer clusterList topicList updateKvConfig deleteKvConfig wipeWritePerm addWritePerm resetOffsetByTime skipAccumulatedMessage updateOrderConf cleanExpiredCQ \
        deleteExpiredCommitLog cleanUnusedTopic startMonitoring statsAll allocateMQ checkMsgSendRT clusterRT getNamesrvConfig updateNamesrvConfig getBrokerConfig \
        getConsumerConfig queryCq sendMessage consumeMessage updateStaticTopic remappingStaticTopic exportMetadata exportConfigs exportMetrics exportMetadataInRocksDB \
        exportPopRecord haStatus getSyncStateSet getBrokerEpoch getControllerMetaData getControllerConfig updateControllerConfig electMaster cleanBrokerMetadata \
        dumpCompactionLog getColdDataFlowCtrInfo updateColdDataFlowCtrGroupConfig removeColdDataFlowCtrGroupConfig setCommitLogReadAheadMode createUser updateUser deleteUser \
        getUser listUser copyUser createAcl updateAcl deleteAcl getAcl listAcl copyAcl rocksDBConfigToJson checkRocksdbCqWriteProgress updateAclConfig deleteAclConfig \
        clusterAclConfigVersion updateGlobalWhiteAddr getBrokerLiteInfo getParentTopicInfo getLiteTopicInfo getLiteClientInfo getLiteGroupInfo triggerLiteDispatch";

    #[test]
    fn every_command_of_upstream_is_here_or_refused_with_a_reason() {
        for name in UPSTREAM_COMMANDS.split_whitespace() {
            let here = commands().filter(|command| command.name == name).count();
            let left_out = UNSUPPORTED_COMMANDS
                .iter()
                .flat_map(|(_, names)| *names)
                .filter(|left| **left == name)
                .count();
            assert_eq!(here + left_out, 1, "{name}");
        }
    }
}
