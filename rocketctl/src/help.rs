//! The parts of the help that clap does not derive: groups of commands, and examples.

use clap::Command;

/// The headings of the top-level help, each with the space-separated names of its commands.
const GROUPS: [(&str, &str); 5] = [
    ("Local clusters", "up down status logs standalone"),
    ("Messages", "send consume message dead-letter"),
    (
        "Administration",
        "health topic consumer cluster broker promote user quota backup console",
    ),
    (
        "Programs of Apache RocketMQ",
        "mqadmin mqnamesrv mqcontroller mqbroker mqshutdown",
    ),
    (
        "Other commands",
        "kubectl-rocket convert store bench completion",
    ),
];

/// Example command lines. The help of a command shows the examples that begin with that command.
pub(crate) const EXAMPLES: &[&str] = &[
    "up -f examples/single-master.yaml",
    "up -d -f cluster.yaml -f topics.yaml --console",
    "down --delete-data",
    "status -o json",
    "logs -f broker-0-0",
    "standalone --topic orders --topic payments:FIFO --group billing:FIFO",
    "standalone --advertise localhost:10911",
    "send -t orders -m hello --tag paid -k order-17",
    "send -t reminders -m later --delay 90s",
    "send -t orders -m shipped --message-group order-17",
    "consume -t orders --from-first",
    "consume -t orders -g billing -o json",
    "message query -t orders -k order-17",
    "dead-letter list billing",
    "dead-letter resend billing --all",
    "topic create orders --queues 16",
    "topic describe orders",
    "topic route orders -n namesrv:9876",
    "consumer list",
    "consumer describe billing",
    "consumer reset billing -t orders --to -2h",
    "consumer reset billing -t orders --to latest --execute",
    "cluster list -n namesrv:9876",
    "cluster failover",
    "health -n namesrv:9876",
    "promote broker-a",
    "promote demo-broker-0-1",
    "broker config -k flush",
    "broker config fileReservedTime=72",
    "user create billing --password-file secret --consume orders:billing",
    "quota set user billing --messages-in 1000 --connections 20",
    "quota set topic orders --bytes-out 10Mi",
    "quota set group billing --messages-out 500",
    "quota list",
    "backup create --store ~/store --to s3://backups/broker-a",
    "backup restore --from s3://backups/broker-a --to ~/restored",
    "console -n namesrv:9876 --allow-changes",
    "convert -f rocketmq.yaml > cluster.yaml",
    "store verify --store ~/store",
    "store compare -c conf/broker.conf --other 0-52311:0c1f9a7e",
    "store inspect-dledger -c conf/broker.conf",
    "store convert-dledger -c conf/broker.conf --to ~/new --other n1=3:1207 --other n2=3:99",
    "completion bash > ~/.local/share/bash-completion/completions/rocketctl",
    "completion fish > ~/.config/fish/completions/rocketctl.fish",
];

/// The examples in the top-level help.
pub(crate) const FIRST_STEPS: &[&str] = &[
    "up -d -f examples/single-master.yaml",
    "send -t orders -m hello",
    "consume -t orders --from-first",
    "help consumer reset",
];

/// Adds groups and examples to the root command.
pub(crate) fn decorate(root: Command) -> Command {
    let styles = root.get_styles();
    let header = *styles.get_header();
    let literal = *styles.get_literal();

    let mut template = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        template += &format!("\n{header}{heading}:{header:#}\n");
        for command in names
            .split(' ')
            .filter_map(|name| root.find_subcommand(name))
        {
            let name = command.get_name();
            let about = command.get_about().unwrap_or_default();
            template += &format!("  {literal}{name:<16}{literal:#}{about}\n");
        }
    }

    template += &format!("\n{header}Global options:{header:#}\n{{options}}{{after-help}}");
    with_examples(root.help_template(template), "")
}

/// Adds the matching examples to the help of `command` and of its subcommands. `path` consists of
/// the words that select `command`, each followed by a space, as in `"topic create "`. It is empty
/// for the root command.
fn with_examples(mut command: Command, path: &str) -> Command {
    let examples = if path.is_empty() {
        FIRST_STEPS
    } else {
        EXAMPLES
    };
    let lines: String = examples
        .iter()
        .filter(|line| format!("{line} ").starts_with(path))
        .map(|line| format!("\n  rocketctl {line}"))
        .collect();

    if !lines.is_empty() {
        let header = *command.get_styles().get_header();
        command = command.after_help(format!("{header}Examples:{header:#}{lines}"));
    }

    command.mut_subcommands(|child| {
        let path = format!("{path}{} ", child.get_name());
        with_examples(child, &path)
    })
}
