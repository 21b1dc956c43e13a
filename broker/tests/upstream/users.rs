//! Tests users and permissions against Apache's 5.3.3 broker: how that broker authorizes each
//! request, and how its users are migrated to our broker.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use admin::AdminClient;
use broker::processor::{SERVED_DIRECTLY, served};
use futures::stream::{self, StreamExt as _};
use protocol::body::{AclInfo, PolicyEntryInfo, PolicyInfo, UserInfo};
use protocol::{RemotingCommand, response_code};
use remoting::Credentials;

use crate::cluster::*;
use crate::requests::{self, ADMINISTRATOR, PASSWORD, UserRequest};

/// The file with the recorded authorization decisions of Apache's broker. To regenerate the file,
/// run `RECORD=1 cargo test --workspace --test clients replication`.
const RECORDED: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/tests/upstream/decisions-5.3.3.txt"
);
/// The time after which a request is assumed to get no response. Such a request was not rejected,
/// because the broker sends a rejection immediately.
const NO_ANSWER: Duration = Duration::from_secs(60);
/// The maximum number of attempts to send a request while the broker is too busy to serve it.
const ATTEMPTS: usize = 10;
/// The number of concurrent requests.
const AT_ONCE: usize = 16;

fn as_user(admin: &AdminClient, user: &str, password: &str) -> AdminClient {
    let credentials = (!user.is_empty()).then(|| {
        Credentials {
            access_key: user.to_owned(),
            secret_key: password.to_owned(),
            security_token: None,
        }
        .into()
    });
    admin.signed_as(credentials)
}

/// The configuration lines of a broker that has users.
fn secured() -> String {
    let provider = "org.apache.rocketmq.auth";
    format!(
        "brokerId=0\nbrokerRole=ASYNC_MASTER\nauthenticationEnabled=true\nauthorizationEnabled=true\n\
         authenticationProvider={provider}.authentication.provider.DefaultAuthenticationProvider\n\
         authenticationMetadataProvider={provider}.authentication.provider.LocalAuthenticationMetadataProvider\n\
         authorizationProvider={provider}.authorization.provider.DefaultAuthorizationProvider\n\
         authorizationMetadataProvider={provider}.authorization.provider.LocalAuthorizationMetadataProvider\n\
         initAuthenticationUser={{\"username\":\"{ADMINISTRATOR}\",\"password\":\"{PASSWORD}\"}}\n\
         innerClientAuthenticationCredentials={{\"accessKey\":\"brokers\",\"secretKey\":\"{PASSWORD}\"}}\n"
    )
}

/// A disabled user whose permissions use every feature of an ACL.
fn disabled() -> (UserInfo, AclInfo) {
    let user = UserInfo {
        username: "disabled".to_owned(),
        password: Some(PASSWORD.to_owned()),
        user_type: Some("Normal".to_owned()),
        user_status: Some("disable".to_owned()),
        quota: None,
    };

    let policy = |kind: &str, resource: &str, decision: &str, source: &[&str]| PolicyInfo {
        entries: vec![PolicyEntryInfo {
            actions: vec!["Pub".to_owned(), "Sub".to_owned()],
            decision: decision.to_owned(),
            resource: resource.to_owned(),
            source_ips: source.iter().map(|ip| (*ip).to_owned()).collect(),
        }],
        policy_type: Some(kind.to_owned()),
    };

    let policies = vec![
        policy(
            "Custom",
            "Topic:orders-*",
            "Deny",
            &["10.0.0.0/8", "192.168.1.1"],
        ),
        policy("Default", "Group:*", "Allow", &[]),
    ];

    let subject = Some("User:disabled".to_owned());
    (user, AclInfo { policies, subject })
}

/// Whether access control rejected the request. The response code alone is not enough to tell,
/// because Apache's broker uses the same code for some invalid requests.
fn is_refusal(response: Option<&RemotingCommand>) -> bool {
    const REASONS: [&str; 3] = [
        "username cannot be null",
        "check signature failed",
        "has no permission",
    ];
    response.is_some_and(|response| {
        let remark = response.remark.as_deref().unwrap_or_default();
        response.code == response_code::NO_PERMISSION
            && REASONS.iter().any(|why| remark.contains(why))
    })
}

pub(crate) async fn recorded(scene: MixedCluster) -> String {
    let names = scene.name_server().await;
    let java = scene.java_address();
    let here = scene.our_address(30911);
    let ha = java.rsplit_once(':').unwrap().1.parse::<u16>().unwrap() + 1;
    let conf = scene.conf(
        "original",
        "users-a",
        &java,
        &names,
        &format!("{}haListenPort={ha}\n", secured()),
    );
    let original = scene.start_java("5.3.3", &conf);
    let admin = as_user(&scene.admin, ADMINISTRATOR, PASSWORD);
    until("the broker knows its administrator", async || {
        admin
            .users(&java, "")
            .await
            .is_ok_and(|users| users.len() == 2)
    })
    .await;
    let mut users = requests::users();
    users.push(disabled());
    for (user, acl) in &users {
        admin.copy_user(&java, user).await.unwrap();
        admin.grant(&java, acl).await.unwrap();
    }

    // Our broker imports the users. The import must not change them.
    let conf = scene.conf(
        "ours",
        "users-b",
        &here,
        &names,
        &format!("{}{}", secured(), scene.only_ours()),
    );
    let ours = scene.start_ours(&conf);
    until("our broker answers", async || {
        admin.users(&here, "").await.is_ok()
    })
    .await;
    let (copied, all) = admin.copy_missing_users(&java, &here).await.unwrap();
    assert_eq!(copied, users.len());
    assert_eq!(
        copied,
        all - 2,
        "the two of the configuration are there already"
    );
    for (user, acl) in users {
        let there = admin.user(&here, &user.username).await.unwrap();
        assert_eq!(there, Some(user));
        let subject = acl.subject.as_deref().unwrap();
        let permissions = admin.acl(&here, subject).await.unwrap();
        assert_eq!(permissions, Some(acl));
    }
    ours.stop().await;

    let mut codes: Vec<i32> = served().chain(SERVED_DIRECTLY).collect();
    codes.sort_unstable();
    // Warm up the broker, because its first authorization decisions are slow. The results of the
    // warm-up are not recorded.
    for ask in requests::asks(codes[0]) {
        let signed = as_user(&scene.admin, ask.user, ask.password).with_timeout(NO_ANSWER);
        let _ = signed.invoke(&java, ask.request).await;
    }
    let mut clients = BTreeMap::new();
    let mut table = vec![requests::title()];
    for code in codes {
        let asks = requests::asks(code);
        for UserRequest { user, password, .. } in &asks {
            let signed = || as_user(&scene.admin, user, password).with_timeout(NO_ANSWER);
            clients.entry((*user, *password)).or_insert_with(signed);
        }
        let responses = stream::iter(asks).map(async |ask| {
            let admin = &clients[&(ask.user, ask.password)];
            // Retry if the connection fails, or if the broker drops the request from its queue
            // before access control sees it. Neither outcome says anything about permissions.
            let began = Instant::now();
            let mut response = None;
            for _ in 0..ATTEMPTS {
                response = admin.invoke(&java, ask.request.clone()).await.ok();
                let is_decided = |r: &RemotingCommand| r.code != response_code::SYSTEM_BUSY;
                if response.as_ref().is_some_and(is_decided) || began.elapsed() >= NO_ANSWER {
                    break;
                }
            }
            response
        });

        let responses: Vec<_> = responses.buffered(AT_ONCE).collect().await;
        let is_unknown = |response: &Option<RemotingCommand>| {
            let code = response.as_ref().map(|response| response.code);
            code == Some(response_code::REQUEST_CODE_NOT_SUPPORTED)
        };
        if responses.iter().any(is_unknown) {
            continue;
        }
        let allowed = responses
            .iter()
            .map(|response| !is_refusal(response.as_ref()));
        table.push(requests::row(code, &allowed.collect::<Vec<_>>()));
    }
    original.stop().await;
    names.shutdown().await;
    let text = table.join("\n") + "\n";
    let path = Path::new(RECORDED);
    if std::env::var_os("RECORD").is_some() {
        std::fs::write(path, &text).unwrap();
    }
    assert_eq!(text, std::fs::read_to_string(path).unwrap());
    format!(
        "{copied} users taken over, {} requests decided as recorded",
        table.len() - 1
    )
}
