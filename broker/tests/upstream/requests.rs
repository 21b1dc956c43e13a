//! A sample request for each request code, and the users who send these requests.
//! `decisions-5.3.3.txt` records how Apache's broker answered each request. The same requests are
//! also used to test our own broker's request table.

use std::fmt::Write as _;

use protocol::body::{AclInfo, PolicyEntryInfo, PolicyInfo, UserInfo};
use protocol::{RemotingCommand, request_code as code};

/// The cluster name of the broker that receives the requests.
pub(crate) const CLUSTER: &str = "mixed";
pub(crate) const ADMINISTRATOR: &str = "administrator";
/// The password of all users.
pub(crate) const PASSWORD: &str = "secret-of-all";

/// The senders of the sample requests. Each tuple holds five values: the name of the sender's
/// column in the decision table, the user name, the password, the topic in the request, and the
/// group in the request.
const ASKERS: [(&str, &str, &str, &str, &str); 7] = [
    ("anonymous", "", "", "own", "own"),
    ("signature", "owner", "wrong", "own", "own"),
    ("own", "owner", PASSWORD, "own", "own"),
    ("topic", "owner", PASSWORD, "other", "own"),
    ("group", "owner", PASSWORD, "own", "other"),
    ("cluster", "operator", PASSWORD, "own", "own"),
    ("administrator", ADMINISTRATOR, PASSWORD, "own", "own"),
];
/// For each of these actions there is a user who may perform only that action, on every resource.
const ACTIONS: [&str; 7] = ["Pub", "Sub", "Create", "Update", "Delete", "Get", "List"];

/// All users except the administrator, with their permissions.
pub(crate) fn users() -> Vec<(UserInfo, AclInfo)> {
    let of_actions = ACTIONS.map(|action| {
        let everything = &["Topic:*", "Group:*", "Cluster:*"][..];
        (action, everything, action)
    });
    let others = [
        ("owner", &["Topic:own", "Group:own"][..], "All"),
        ("operator", &["Cluster:mixed"], "All"),
    ];

    others
        .into_iter()
        .chain(of_actions)
        .map(|(name, resources, action)| {
            let user = UserInfo {
                username: name.to_owned(),
                password: Some(PASSWORD.to_owned()),
                user_type: Some("Normal".to_owned()),
                user_status: Some("enable".to_owned()),
                quota: None,
            };
            let entries = resources.iter().map(|resource| PolicyEntryInfo {
                actions: vec![action.to_owned()],
                decision: "Allow".to_owned(),
                resource: (*resource).to_owned(),
                source_ips: Vec::new(),
            });
            let acl = AclInfo {
                subject: Some(format!("User:{name}")),
                policies: vec![PolicyInfo {
                    entries: entries.collect(),
                    policy_type: Some("Custom".to_owned()),
                }],
            };
            (user, acl)
        })
        .collect()
}

/// A request of a user.
pub(crate) struct UserRequest {
    /// The user's name. Empty for an anonymous request.
    pub(crate) user: &'static str,
    pub(crate) password: &'static str,
    pub(crate) request: RemotingCommand,
}

/// All requests that are sent for one request code.
pub(crate) fn asks(request: i32) -> Vec<UserRequest> {
    let askers = ASKERS.into_iter();
    let by_name = askers.map(|(_, user, password, topic, group)| (user, password, topic, group));
    let by_action = ACTIONS.map(|action| (action, PASSWORD, "own", "own"));
    by_name
        .chain(by_action)
        .map(|(user, password, topic, group)| UserRequest {
            user,
            password,
            request: naming(request, topic, group),
        })
        .collect()
}

/// Formats the row of a request code in the decision table. The row has `yes` or `no` for each
/// sender. It then lists each action that is enough on its own to allow the request. `allowed`
/// holds the broker's decision for each request that [`asks`] returns.
pub(crate) fn row(request: i32, allowed: &[bool]) -> String {
    let mut row = format!("{request:<7} {:<42}", code::name(request));
    let (by_name, by_action) = allowed.split_at(ASKERS.len());
    for ((column, ..), allowed) in ASKERS.iter().zip(by_name) {
        let _ = write!(
            row,
            " {:<width$}",
            if *allowed { "yes" } else { "no" },
            width = column.len()
        );
    }
    let enough: Vec<&str> = ACTIONS
        .iter()
        .zip(by_action)
        .filter(|(_, allowed)| **allowed)
        .map(|(action, _)| *action)
        .collect();
    let _ = write!(row, " {}", enough.join(","));
    row.trim_end().to_owned()
}

/// The header line of the decision table.
pub(crate) fn title() -> String {
    let columns = ASKERS.map(|(column, ..)| column).join(" ");
    format!("{:<7} {:<42} {columns} actions", "code", "request")
}

/// Builds a request with the code `request`. Wherever Apache's broker requires a topic or a group
/// in such a request, the field is set to `topic` or `group`.
fn naming(request: i32, topic: &str, group: &str) -> RemotingCommand {
    let mut command = RemotingCommand::request(request);
    let texts = [
        ("topic", topic),
        ("defaultTopic", topic),
        ("consumerGroup", group),
        ("group", group),
        ("groupName", group),
        ("srcGroup", group),
        ("destGroup", group),
        ("producerGroup", "producers"),
        ("topicFilterType", "SINGLE_TAG"),
        ("order", "false"),
        ("isForce", "false"),
        ("maxMsgNums", "1"),
        ("readQueueNums", "1"),
        ("writeQueueNums", "1"),
        ("defaultTopicQueueNums", "1"),
        ("perm", "6"),
        ("clusterName", CLUSTER),
        ("brokerClusterName", CLUSTER),
        ("cluster", CLUSTER),
        ("subscription", "*"),
        ("username", "nobody"),
        ("subject", "User:nobody"),
    ];

    let names = [
        "brokerName",
        "namespace",
        "key",
        "brokerAddr",
        "extraInfo",
        "value",
        "storeHost",
        "statsName",
        "statsKey",
        "recallHandle",
        "orderTopicString",
        "msgId",
        "haServerAddr",
        "configType",
        "clientId",
        "clientID",
        "bornHost",
        "attemptId",
    ];

    let numbers = [
        "queueId",
        "brokerId",
        "offset",
        "sysFlag",
        "pollTime",
        "bornTime",
        "tranStateTableOffset",
        "commitOffset",
        "commitLogOffset",
        "bornTimestamp",
        "flag",
        "timestamp",
        "storeTimestamp",
        "invisibleTime",
        "suspendTimeoutMillis",
        "subVersion",
        "queueOffset",
        "endTimestamp",
        "beginTimestamp",
        "maxNum",
        "delayLevel",
        "commitOrRollback",
        "initMode",
        "index",
        "count",
    ];

    let letters = [
        ("a", "producers"),
        ("b", topic),
        ("c", topic),
        ("d", "1"),
        ("e", "0"),
        ("f", "0"),
        ("g", "0"),
        ("h", "0"),
        ("i", ""),
        ("j", "0"),
        ("k", "false"),
        ("m", "false"),
    ];

    let has_letters = matches!(
        request,
        code::SEND_MESSAGE_V2 | code::SEND_BATCH_MESSAGE | code::SEND_REPLY_MESSAGE_V2
    );
    let fields = if has_letters {
        letters.to_vec()
    } else {
        texts
            .into_iter()
            .chain(names.map(|name| (name, "x")))
            .chain(numbers.map(|name| (name, "0")))
            .collect()
    };

    for (name, value) in fields {
        command = command.with_ext(name, value);
    }
    let queue = format!(r#"{{"brokerName":"x","queueId":0,"topic":"{topic}"}}"#);
    let subscription = format!(r#"{{"topic":"{topic}","subString":"*"}}"#);
    let permission = r#"{"policyType":"Custom","entries":[{"resource":"Topic:none","actions":["Pub"],"decision":"Allow"}]}"#;
    command.with_body(format!(
        r#"{{"clientID":"x","clientId":"x","consumerGroup":"{group}","groupName":"{group}","topic":"{topic}","mqSet":[{queue}],
            "acks":[{{"t":"{topic}","c":"{group}"}}],"producerDataSet":[],
            "consumerDataSet":[{{"groupName":"{group}","subscriptionDataSet":[{subscription}]}}],
            "topicConfigList":[{{"topicName":"{topic}"}}],"groupConfigList":[{{"groupName":"{group}"}}],
            "username":"nobody","password":"secret","userType":"Normal","subject":"User:nobody","policies":[{permission}]}}"#
    ))
}
