//! Tests of the console against a running broker, with the requests that a browser would send.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use admin::{AdminClient, publish_queues, send_to};
use config::key::RedactedString;
use harness::{RecordingClient, TIMEOUT, TestCluster, eventually};
use protocol::body::{
    ConsumerData, CreateTopicListRequestBody, HeartbeatData, MessageModel, PERM_READ, PERM_WRITE,
    RegisterBrokerBody, SubscriptionData, SubscriptionGroupConfig, TopicConfig, UserInfo,
};
use protocol::header::RegisterBrokerRequestHeader;
use protocol::quota::{Quota, QuotaKind};
use protocol::{RemotingCommand, request_code};
use remoting::Credentials;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

const PERM: i32 = PERM_READ | PERM_WRITE;

struct ConsoleClient(SocketAddr);

impl ConsoleClient {
    async fn start(rig: &TestCluster, allow_changes: bool) -> Self {
        let settings = console::ConsoleSettings {
            allow_changes,
            ..console::ConsoleSettings::default()
        };
        Self::start_with(rig, settings).await
    }

    async fn start_with(rig: &TestCluster, settings: console::ConsoleSettings) -> Self {
        let admin =
            harness::admin_client_on(rig.client.clone(), rig.name_server.address().to_string());
        Self::start_as(admin, settings).await
    }

    /// Starts a console that reaches the cluster through `admin`, with that client's credentials.
    async fn start_as(admin: AdminClient, settings: console::ConsoleSettings) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(console::serve(
            listener.into(),
            admin,
            settings,
            std::future::pending(),
        ));
        Self(address)
    }

    /// Sends a request, and returns the status code and the rest of the response.
    async fn request(&self, first: &str, headers: &str, body: &str) -> (u16, String) {
        let mut stream = TcpStream::connect(self.0).await.unwrap();
        let host = self.0;
        let length = body.len();
        let host = if headers.contains("host: ") {
            String::new()
        } else {
            format!("host: {host}\r\n")
        };
        let request = format!(
            "{first} HTTP/1.1\r\n{host}connection: close\r\ncontent-length: {length}\r\n{headers}\r\n{body}"
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = Vec::new();
        stream.read_to_end(&mut response).await.unwrap();
        let response = String::from_utf8(response).unwrap();
        let status = response.split(' ').nth(1).unwrap().parse().unwrap();
        (status, response)
    }

    async fn page(&self, path: &str) -> String {
        let (status, response) = self.request(&format!("GET {path}"), "", "").await;
        assert_eq!(status, 200, "{path}: {response}");
        response
    }

    /// Fetches the JSON form of a page repeatedly until `done` accepts it, and returns it. Polling
    /// is needed because the brokers' answers may not have arrived yet.
    async fn json(&self, path: &str, done: impl Fn(&Value) -> bool) -> Value {
        let started = Instant::now();
        loop {
            let response = self.page(path).await;
            let body = response.split_once("\r\n\r\n").unwrap().1;
            let value = serde_json::from_str(body).unwrap();
            if done(&value) {
                return value;
            }
            assert!(started.elapsed() < TIMEOUT, "{path}: {value:#}");
            tokio::task::yield_now().await;
        }
    }

    async fn post(&self, path: &str, form: &str) -> (u16, String) {
        let headers = "content-type: application/x-www-form-urlencoded\r\n";
        self.request(&format!("POST {path}"), headers, form).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_page_shows_the_cluster_and_changes_must_be_enabled() {
    let rig = TestCluster::start().await;
    let broker = rig.broker_address();
    let admin = &rig.admin;
    for topic in ["orders", "%DLQ%billing"] {
        let config = TopicConfig::new(topic, 1, PERM);
        admin.create_topic(&broker, &config).await.unwrap();
        let route = admin.topic_route(topic).await.unwrap().unwrap();
        let (queue, address) = &publish_queues(&route, topic)[0];
        for body in [
            "first",
            r#"{"id":9007199254740993}"#,
            "<script>alert(1)</script>",
        ] {
            let properties = b"RETRY_TOPIC\x01orders\x02TAGS\x01new";
            send_to(admin, "test", queue, address, properties, body.as_bytes())
                .await
                .unwrap();
        }
    }
    let group = SubscriptionGroupConfig::new("billing");
    admin
        .create_subscription_group(&broker, &group)
        .await
        .unwrap();
    admin
        .update_consumer_offset(&broker, "billing", "orders", 0, 1)
        .await
        .unwrap();

    let browser = ConsoleClient::start(&rig, true).await;
    browser
        .json("/cluster.json", |page| page["answering"] == 1)
        .await;
    let is_behind = |page: &Value| page["lag"] == 2 && page["members"] == json!([]);
    let page = browser.json("/groups/billing.json", is_behind).await;
    assert_eq!(page["findings"][0]["reason"], "noMember");
    browser
        .json("/topics?format=json", |page| {
            page["total"] == 1 && page["topics"][0]["messages"] == 3
        })
        .await;
    for path in [
        "/",
        "/topics",
        "/topics?kind=system",
        "/topics/orders",
        "/topics/orders/delete",
        "/groups",
        "/groups/billing",
        "/groups/billing/reset",
        "/messages",
        "/messages?topic=orders&tag=new&from=-1h",
        "/messages/orders/broker-a/0/1",
        "/messages/orders/broker-a/0/1/body",
        "/letters",
        "/letters/billing",
        "/clients",
        "/waiting",
        "/name-servers",
        &format!("/brokers/{broker}"),
        "/users",
        "/quotas",
        "/assets/console.css",
        "/?lang=zh",
    ] {
        let response = browser.page(path).await;
        assert!(response.contains("frame-ancestors 'none'"), "{path}");
        assert!(!response.contains("<script>alert"), "{path}");
    }
    assert!(
        browser
            .page("/messages/orders/broker-a/0/1")
            .await
            .contains("9007199254740993")
    );
    // The console streams the results of a search while the search is still running.
    let found = browser.page("/messages?topic=orders&text=first").await;
    let parts = [
        "transfer-encoding: chunked",
        "messages were read so far",
        ">first<",
        "3 messages were read. There are no more.",
        "</html>",
    ];
    let places = parts.map(|part| {
        found
            .find(part)
            .unwrap_or_else(|| panic!("{part} is not in {found}"))
    });
    assert!(places.is_sorted(), "{found}");
    // If a proxy serves the console under a path prefix, all links have that prefix.
    let header = "x-forwarded-prefix: /mq\r\n";
    let (_, below) = browser.request("GET /mq/topics", header, "").await;
    assert!(below.contains(r#"href="/mq/topics/orders""#), "{below}");
    // A foreign host name is rejected, because any web site could point its name at this computer
    // (DNS rebinding).
    let header = "host: evil.example\r\n";
    assert_eq!(browser.request("GET /topics", header, "").await.0, 421);

    // Resetting the consumer offsets has the effect that the preview shows.
    let preview = browser
        .json("/groups/billing/reset.json?topic=orders&to=end", |_| true)
        .await;
    assert_eq!(
        (&preview["steps"][0]["new"], &preview["skipped"]),
        (&3.into(), &2.into())
    );
    let page = browser
        .page("/groups/billing/reset?topic=orders&to=end")
        .await;
    let token = page.split("name=\"token\" value=\"").nth(1).unwrap();
    let token = token.split('"').next().unwrap();
    let form = "topic=orders&to=end";
    assert_eq!(browser.post("/groups/billing/reset", form).await.0, 403);
    let form = format!("{form}&token={token}");
    let (status, response) = browser.post("/groups/billing/reset", &form).await;
    assert_eq!(status, 200, "{response}");
    let offset = admin.consumer_offset(&broker, "billing", "orders", 0).await;
    assert_eq!(offset.unwrap(), Some(3), "{response}");

    // A saved search is stored in the name servers, so every console sees it.
    let search = "topic=orders&tag=new&from=-1h";
    let form = format!("token={token}&name=new+ones&{search}&back=/messages?topic=orders");
    let (status, response) = browser.post("/messages", &form).await;
    assert_eq!(status, 303, "{response}");
    let other = ConsoleClient::start(&rig, false).await;
    let kept = other.page("/messages").await;
    let link = "href=\"/messages?from=-1h&amp;tag=new&amp;topic=orders\"";
    assert!(kept.contains(link) && kept.contains(">new ones<"), "{kept}");

    // A message with a delay level is shown as waiting.
    let (queue, address) = {
        let route = admin.topic_route("orders").await.unwrap().unwrap();
        publish_queues(&route, "orders").remove(0)
    };
    send_to(admin, "test", &queue, &address, b"DELAY\x0118", b"later")
        .await
        .unwrap();
    let is_there = |page: &Value| page["levels"][0]["messages"] == 1;
    let waiting = browser.json("/waiting.json", is_there).await;
    assert_eq!(waiting["levels"][0]["delay"], "2h");

    // A dead letter can be sent back to its original topic.
    let form = format!("token={token}&target=topic&message=%25DLQ%25billing/broker-a/0/1");
    let (status, response) = browser.post("/letters/billing", &form).await;
    assert!(status == 200 && response.contains("SEND_OK"), "{response}");
    let (again, _) = admin.pull(&broker, "orders", 0, 3, 1).await.unwrap();
    assert_eq!(again[0].body, br#"{"id":9007199254740993}"#);
    assert_eq!(again[0].properties.get("RETRY_TOPIC"), None);

    // A console that does not allow changes rejects them.
    let reader = ConsoleClient::start(&rig, false).await;
    assert_eq!(reader.post("/topics/orders/delete", &form).await.0, 403);
    assert!(admin.topic_route("orders").await.unwrap().is_some());
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn console_copes_with_two_thousand_topics_and_an_unresponsive_broker() {
    let rig = TestCluster::start().await;
    let topics = (0..2_000).map(|n| TopicConfig::new(format!("Topic-{n:04}"), 1, PERM));
    let topics = CreateTopicListRequestBody {
        topic_config_list: topics.collect(),
    };
    rig.admin
        .create_topics(&rig.broker_address(), &topics)
        .await
        .unwrap();
    // This broker accepts connections but never responds.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let header = RegisterBrokerRequestHeader {
        broker_name: "broker-b".to_owned(),
        broker_addr: silent.local_addr().unwrap().to_string(),
        cluster_name: "DefaultCluster".to_owned(),
        ..RegisterBrokerRequestHeader::default()
    };
    let request = RemotingCommand::request(request_code::REGISTER_BROKER)
        .with_header(&header)
        .json_body(&RegisterBrokerBody::default());
    let name_server = rig.name_server.address().to_string();
    rig.admin.call(&name_server, request).await.unwrap();

    let browser = ConsoleClient::start(&rig, false).await;
    let page = browser
        .json("/cluster.json", |page| page["answering"] == 1)
        .await;
    let brokers: BTreeMap<&str, &Value> = page["groups"]
        .as_array()
        .unwrap()
        .iter()
        .map(|group| (group["name"].as_str().unwrap(), &group["brokers"][0]))
        .collect();
    assert_eq!(brokers["broker-b"]["answers"], false);
    assert_eq!(brokers["broker-b"]["inPerSecond"], Value::Null);
    assert_eq!(page["inPerSecond"], Value::Null, "a part is not the sum");

    let last = browser
        .json("/topics.json?page=100", |page| {
            page["total"] == 2_000 && page["topics"][19]["messages"] == 0
        })
        .await;
    assert_eq!(last["topics"][19]["name"], "Topic-1999");
    let found = browser.json("/topics.json?search=topic-12", |_| true).await;
    assert_eq!((&found["total"], &found["pages"]), (&100.into(), &5.into()));
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn signed_in_users_see_only_what_their_permissions_allow() {
    let settings = console::ConsoleSettings {
        requires_sign_in: true,
        allow_changes: true,
        session_check_interval: Some(std::time::Duration::ZERO),
        ..console::ConsoleSettings::default()
    };
    let rig = TestCluster::start_with(|config| {
        config.authentication_enabled = true;
        config.authorization_enabled = true;
        config.init_authentication_user =
            RedactedString(r#"{"username":"root","password":"secret"}"#.to_owned());
    })
    .await;
    let broker = rig.broker_address();
    let root = Credentials {
        access_key: "root".to_owned(),
        secret_key: "secret".to_owned(),
        security_token: None,
    };
    let admin = rig.admin.signed_as(Some(Arc::new(root)));
    let clerk = UserInfo {
        username: "clerk".to_owned(),
        password: Some("pencil".to_owned()),
        quota: Some(Quota::default().with(QuotaKind::Connections, 77)),
        ..UserInfo::default()
    };
    admin.create_user(&broker, &clerk).await.unwrap();
    let config = TopicConfig::new("orders", 1, PERM);
    admin.create_topic(&broker, &config).await.unwrap();

    let browser = ConsoleClient::start_with(&rig, settings.clone()).await;
    let (status, response) = browser.request("GET /topics?search=o", "", "").await;
    let place = "location: /sign-in?to=%2Ftopics%3Fsearch%3Do";
    assert!(status == 303 && response.contains(place), "{response}");
    let (status, response) = browser.request("GET /topics.json", "", "").await;
    assert!(status == 401 && !response.contains("orders"), "{response}");

    let page = browser.page("/sign-in?to=/topics").await;
    let token = page.split("name=\"token\" value=\"").nth(1).unwrap();
    let token = token.split('"').next().unwrap();
    let sign_in = async |user: &str, password: &str| {
        let form = format!("token={token}&to=/topics&user={user}&password={password}");
        browser.post("/sign-in", &form).await
    };
    assert_eq!(sign_in("root", "wrong").await.0, 401);
    let mut cookies = Vec::new();
    for (user, password) in [("root", "secret"), ("clerk", "pencil")] {
        let (status, response) = sign_in(user, password).await;
        let cookie = response.split("set-cookie: ").nth(1).unwrap_or_default();
        assert!(
            status == 303 && cookie.contains("HttpOnly"),
            "{user}: {response}"
        );
        let cookie = cookie.split(';').next().unwrap().to_owned();
        cookies.push(format!("cookie: {cookie}\r\n"));
    }
    let settings_of = async |cookie: &str, done: &str| {
        let started = Instant::now();
        loop {
            let (_, page) = browser.request("GET /topics/orders", cookie, "").await;
            if page.contains(done) {
                return;
            }
            assert!(started.elapsed() < TIMEOUT, "{done}: {page}");
            tokio::task::yield_now().await;
        }
    };
    settings_of(&cookies[0], "<b>root</b>").await;
    // The broker refuses the clerk, who has no permission for this topic.
    let figures = async |cookie: &str| {
        let (_, page) = browser.request("GET /topics.json", cookie, "").await;
        let page: Value = serde_json::from_str(page.split_once("\r\n\r\n").unwrap().1).unwrap();
        page["topics"][0]["messages"].clone()
    };
    let started = Instant::now();
    while figures(&cookies[0]).await != 0 {
        assert!(started.elapsed() < TIMEOUT);
    }
    assert_eq!(figures(&cookies[1]).await, Value::Null);
    // Only an administrator sees users and quotas, and nobody sees a password.
    let details = format!("/brokers/{broker}");
    for (path, text) in [
        ("/users", "clerk"),
        ("/users.json", "clerk"),
        ("/quotas", ">77<"),
        (&details, "initAuthenticationUser"),
    ] {
        let get = async |cookie: &str| browser.request(&format!("GET {path}"), cookie, "").await.1;
        let page = eventually(path, async || {
            let page = get(&cookies[0]).await;
            page.contains(text).then_some(page)
        });
        let page = page.await;
        assert!(
            !page.contains("pencil") && !page.contains("secret"),
            "{page}"
        );
    }
    for path in ["GET /users.json", "GET /quotas.json"] {
        let page = eventually(path, async || {
            let (_, page) = browser.request(path, &cookies[1], "").await;
            let page: Value = serde_json::from_str(page.split_once("\r\n\r\n")?.1).ok()?;
            (page["refused"] == json!(["broker-a"])).then_some(page)
        });
        assert_eq!(page.await["rows"], json!([]));
    }
    // A script signs in with basic authentication, as root:secret.
    let basic = "authorization: Basic cm9vdDpzZWNyZXQ=\r\n";
    assert_eq!(browser.request("GET /topics.json", basic, "").await.0, 200);

    // A user has signed in at a proxy, which passes the user name in a header.
    let by_proxy = console::ConsoleSettings {
        auth_proxy: Some(console::AuthProxySettings::new(
            console::HeaderName::from_static("x-user"),
            vec![console::network("127.0.0.1").unwrap()],
        )),
        ..settings.clone()
    };
    let own = UserInfo {
        username: "console".to_owned(),
        password: Some("screen".to_owned()),
        user_type: Some("Super".to_owned()),
        ..UserInfo::default()
    };
    admin.create_user(&broker, &own).await.unwrap();
    let own = Credentials {
        access_key: own.username,
        secret_key: "screen".to_owned(),
        security_token: None,
    };
    let admin = admin.signed_as(Some(Arc::new(own)));
    let proxied = ConsoleClient::start_as(admin.clone(), by_proxy.clone()).await;
    let asked = |user: &str| format!("x-user: {user}\r\n");
    let started = Instant::now();
    loop {
        let (_, page) = proxied
            .request("GET /topics/orders", &asked("root"), "")
            .await;
        if page.contains("<b>root</b>") && !page.contains("Sign out") {
            break;
        }
        assert!(started.elapsed() < TIMEOUT, "{page}");
    }
    let (_, page) = proxied
        .request("GET /topics.json", &asked("clerk"), "")
        .await;
    let page: Value = serde_json::from_str(page.split_once("\r\n\r\n").unwrap().1).unwrap();
    assert_eq!(page["topics"][0]["messages"], Value::Null);
    let (status, page) = proxied.request("GET /", &asked("nobody"), "").await;
    assert!(
        status == 403 && page.contains("no user with this name"),
        "{page}"
    );
    assert_eq!(proxied.request("GET /", &asked("console"), "").await.0, 403);
    // A request with two user name headers is rejected. The proxy sets only one such header, so the
    // second header must come from the client.
    let two = asked("root") + &asked("clerk");
    assert_eq!(proxied.request("GET /", &two, "").await.0, 303);
    // The header is ignored if it does not come from the proxy's address.
    let elsewhere = console::AuthProxySettings::new(
        console::HeaderName::from_static("x-user"),
        vec![console::network("10.0.0.0/8").unwrap()],
    );
    let settings_elsewhere = console::ConsoleSettings {
        auth_proxy: Some(elsewhere),
        ..by_proxy
    };
    let stranger = ConsoleClient::start_as(admin.clone(), settings_elsewhere).await;
    assert_eq!(stranger.request("GET /", &asked("root"), "").await.0, 303);

    // A form is accepted only with the token of the session that submits it.
    let token_of = async |cookie: &str| {
        let (_, page) = browser.request("GET /topics", cookie, "").await;
        let token = page.split("name=\"token\" value=\"").nth(1).unwrap();
        token.split('"').next().unwrap().to_owned()
    };
    let own = token_of(&cookies[0]).await;
    let other = token_of(&cookies[1]).await;
    let headers = format!(
        "content-type: application/x-www-form-urlencoded\r\n{}",
        cookies[0]
    );
    for (token, expected) in [(token, 403), (&other, 403), (&own, 303)] {
        let form = format!("token={token}&name=kept&topic=orders&back=/messages");
        let (status, page) = browser.request("POST /messages", &headers, &form).await;
        assert_eq!(status, expected, "{page}");
    }
    let long = format!("token={token}&user={}", "a".repeat(17 << 10));
    assert_eq!(browser.post("/sign-in", &long).await.0, 413);

    // A session ends when its user is deleted.
    assert_eq!(browser.request("GET /", &cookies[1], "").await.0, 200);
    admin.delete_user(&broker, "clerk").await.unwrap();
    assert_eq!(browser.request("GET /", &cookies[1], "").await.0, 303);

    let form = format!("token={own}");
    browser.request("POST /sign-out", &headers, &form).await;
    assert_eq!(browser.request("GET /", &cookies[0], "").await.0, 303);
    rig.stop().await;

    // Signing in is refused if the brokers do not require authentication, because such brokers
    // cannot verify a password.
    let rig = TestCluster::start().await;
    let open = ConsoleClient::start_with(&rig, settings).await;
    let (status, response) = open.request("GET /cluster.json", basic, "").await;
    assert!(
        status == 503 && response.contains("authenticationEnabled"),
        "{response}"
    );
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_connections_are_closed_to_admit_new_ones() {
    let admin = harness::admin_client("");
    let browser = ConsoleClient::start_as(admin, console::ConsoleSettings::default()).await;
    // Open more idle connections than the console allows. The console must then close the oldest
    // connection without a response. If there were no connection limit, that connection would
    // eventually get a timeout response instead.
    let mut idle = Vec::new();
    for _ in 0..300 {
        let mut stream = TcpStream::connect(browser.0).await.unwrap();
        let head = "POST /sign-in HTTP/1.1\r\nhost: localhost\r\ncontent-length: 9\r\ncontent-type: application/x-www-form-urlencoded\r\n\r\n";
        stream.write_all(head.as_bytes()).await.unwrap();
        idle.push(stream);
    }
    assert_eq!(browser.request("GET /livez", "", "").await.0, 200);
    let mut response = Vec::new();
    let _ = idle[0].read_to_end(&mut response).await;
    assert_eq!(String::from_utf8_lossy(&response), "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lite_topics_are_created_found_and_shown_with_their_lag() {
    let rig = TestCluster::start().await;
    let console = ConsoleClient::start(&rig, true).await;
    let page = console.page("/topics").await;
    let (_, rest) = page.split_once(r#"name="token" value=""#).unwrap();
    let token = rest.split('"').next().unwrap();
    let post = async |path: &str, form: &str| {
        let (status, page) = console.post(path, &format!("token={token}&{form}")).await;
        (status == 200).then_some(()).ok_or(page)
    };
    eventually("the topic", async || {
        post("/topics", "name=chat&queues=2&type=LITE").await
    })
    .await;
    let mut group = SubscriptionGroupConfig::new("agents");
    for (key, value) in [("+lite.bind.topic", "chat"), ("+lite.sub.wildcard", "true")] {
        group.attributes.insert(key.to_owned(), value.to_owned());
    }
    let broker = rig.broker_address();
    let created = rig.admin.create_subscription_group(&broker, &group).await;
    created.unwrap();
    for name in ["s1", "s2", "s2"] {
        let form = format!("body=hello&lite={name}");
        eventually("a send", async || post("/topics/chat/send", &form).await).await;
    }

    let topic = console.json("/topics/chat.json?lite=s2", |page| {
        let found = &page["lite"]["found"][0]["info"];
        page["lite"]["count"] == 2
            && found["topicOffset"]["maxOffset"] == 2
            && page["groups"][0] == "agents"
    });
    topic.await;
    let group = console.json("/groups/agents.json", |page| {
        page["lag"] == 3 && page["lite"]["totalLagCount"] == 3
    });
    assert_eq!(group.await["lite"]["lagCountTopK"][0]["liteTopic"], "s2");
    for (path, text) in [
        ("/topics/chat?lite=s2", "gets new messages"),
        ("/groups/agents", "chat?lite=s2"),
    ] {
        eventually(text, async || console.page(path).await.contains(text)).await;
    }
    rig.stop().await;
}

/// Connects a client that joins a consumer group. Like a gRPC client, it reports nothing about
/// itself.
async fn join(rig: &TestCluster, group: &str, topic: &str) -> RecordingClient {
    let client = RecordingClient::new(rig.broker_address().parse().unwrap());
    client.answers(|request| {
        (request.code == request_code::GET_CONSUMER_RUNNING_INFO)
            .then(|| RemotingCommand::response(protocol::response_code::SYSTEM_ERROR))
    });
    client.create_group(group).await;

    let heartbeat = HeartbeatData {
        client_id: format!("{group}-member"),
        consumer_data_set: vec![ConsumerData {
            group_name: group.to_owned(),
            message_model: MessageModel::Clustering,
            subscription_data_set: vec![SubscriptionData {
                topic: topic.to_owned(),
                sub_string: "*".to_owned(),
                ..SubscriptionData::default()
            }],
            ..ConsumerData::default()
        }],
        ..HeartbeatData::default()
    };
    client.heartbeat(&heartbeat).await;
    client
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_that_has_failed_is_not_shown_as_consumed() {
    let rig = TestCluster::start().await;
    let admin = &rig.admin;
    let broker = rig.broker_address();
    let client = join(&rig, "billing", "orders").await;
    client.create_topic("orders", 1).await;
    for id in ["A0", "A1", "A2", "A3"] {
        let properties = format!("UNIQ_KEY\x01{id}\x02");
        client.produce("orders", 0, id, &properties).await;
    }
    let messages = eventually("the messages", async || {
        let (found, _) = admin.pull(&broker, "orders", 0, 0, 4).await.ok()?;
        (found.len() == 4).then_some(found)
    })
    .await;
    // The consumer sends three messages back to the broker. One becomes a dead letter, one is
    // retried in two hours, and one is retried in a second.
    for (message, level) in messages[1..].iter().zip(["-1", "18", "1"]) {
        let offset = message.physical_offset.to_string();
        let fields = [
            ("group", "billing"),
            ("offset", &offset),
            ("delayLevel", level),
        ];
        client
            .ok(request_code::CONSUMER_SEND_MSG_BACK, &fields)
            .await;
    }
    let commit = async |topic: &str, offset| {
        let done = admin.update_consumer_offset(&broker, "billing", topic, 0, offset);
        done.await.unwrap();
    };
    commit("orders", 4).await;
    client.until_pulled("billing", "%RETRY%billing", 0, 0).await;

    let browser = ConsoleClient::start(&rig, false).await;
    let expect = async |topic: &str, offset: i64, state: &str| {
        let path = format!("/messages/{topic}/broker-a/0/{offset}.json");
        let is_right = |page: &Value| page["groups"][0]["state"] == state;
        browser.json(&path, is_right).await;
    };
    let states = ["consumed", "deadLetter", "retrying", "retrying"];
    for (offset, state) in (0..).zip(states) {
        expect("orders", offset, state).await;
    }
    let page = browser.page("/messages/orders/broker-a/0/1").await;
    let link = "/messages/%25DLQ%25billing/broker-a/0/0";
    assert!(
        page.contains(">dead letter<") && page.contains(link),
        "{page}"
    );
    commit("%RETRY%billing", 1).await;
    expect("orders", 3, "consumedAfterRetry").await;

    let is_counted = |page: &Value| page["consumers"]["deadLetters"] == 1;
    let first = browser.json("/cluster.json", is_counted).await;
    assert_eq!(first["consumers"]["groups"][0]["isFailing"], true);
    let is_found = |page: &Value| page["findings"][0]["reason"] == "deadLetters";
    browser.json("/groups/billing.json", is_found).await;

    // For a consumer group in POP mode, the broker itself retries unacknowledged messages, and
    // eventually gives up on them.
    client.create_topic("parcels", 1).await;
    client
        .produce("parcels", 0, "B0", "UNIQ_KEY\x01B0\x02")
        .await;
    let group = SubscriptionGroupConfig {
        retry_max_times: 1,
        ..SubscriptionGroupConfig::new("shipping")
    };
    admin
        .create_subscription_group(&broker, &group)
        .await
        .unwrap();
    for state in ["retrying", "deadLetter"] {
        let fields = [
            ("consumerGroup", "shipping"),
            ("topic", "parcels"),
            ("queueId", "-1"),
            ("maxMsgNums", "1"),
            ("invisibleTime", "100"),
            ("pollTime", "0"),
            ("bornTime", "0"),
            ("initMode", "0"),
        ];
        eventually("a pop", async || {
            let response = client.call(request_code::POP_MESSAGE, &fields).await;
            !response.body.is_empty()
        })
        .await;
        expect("parcels", 0, state).await;
    }
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_group_that_is_slower_than_its_producers_is_called_slow() {
    let rig = TestCluster::start().await;
    let admin = &rig.admin;
    let broker = rig.broker_address();
    let members = [
        join(&rig, "half", "orders").await,
        join(&rig, "quick", "orders").await,
    ];
    members[0].create_topic("orders", 1).await;
    let browser = ConsoleClient::start(&rig, false).await;
    let mut sent = 0;

    let page = eventually("the diagnosis", async || {
        for _ in 0..4 {
            members[0].produce("orders", 0, "order", "").await;
            sent += 1;
        }
        for (group, offset) in [("half", sent / 4), ("quick", sent - 1)] {
            let commit = admin.update_consumer_offset(&broker, group, "orders", 0, offset);
            commit.await.unwrap();
        }
        let quick = browser.json("/groups/quick.json", |_| true).await;
        assert!(quick["pace"] != "slow", "{quick:#}");
        let page = browser.json("/groups/half.json", |_| true).await;
        (page["findings"][0]["reason"] == "slow" && quick["pace"] == "keepingUp").then_some(page)
    })
    .await;
    assert!(page["consumedPerSecond"].as_f64() < page["producedPerSecond"].as_f64());

    let is_summed = |page: &Value| page["consumers"]["lag"] == sent - sent / 4 + 1;
    let first = browser.json("/cluster.json", is_summed).await;
    assert_eq!(first["consumers"]["groups"][0]["name"], "half");
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unresponsive_name_server_is_shown_and_only_brokers_have_a_detail_page() {
    let rig = TestCluster::start().await;
    // This name server accepts connections but never responds.
    let frozen = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let frozen_address = frozen.local_addr().unwrap().to_string();
    let list = format!("{};{frozen_address}", rig.name_server.address());
    let admin = harness::admin_client_on(rig.client.clone(), list);
    let browser = ConsoleClient::start_as(admin, console::ConsoleSettings::default()).await;
    for path in ["/name-servers.json", "/cluster.json"] {
        let rows = eventually(path, async || {
            let (_, page) = browser.request(&format!("GET {path}"), "", "").await;
            let page: Value = serde_json::from_str(page.split_once("\r\n\r\n")?.1).ok()?;
            let rows = page["nameServers"].as_array()?.clone();
            rows.iter().any(|row| row["brokers"] == 1).then_some(rows)
        });
        let mut silent = rows.await;
        silent.retain(|row| row["answers"] == false);
        assert_eq!(silent.len(), 1);
        assert_eq!(silent[0]["address"], frozen_address);
    }

    let path = format!("/brokers/{}.json?search=brokername", rig.broker_address());
    let is_there = |page: &Value| page["answers"] == true && page["config"].is_object();
    let page = browser.json(&path, is_there).await;
    assert_eq!(page["config"], json!({"brokerName": "broker-a"}));
    let other = format!("GET /brokers/{frozen_address}");
    assert_eq!(browser.request(&other, "", "").await.0, 404);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn decided_transactions_are_not_pending() {
    let rig = TestCluster::start().await;
    let client = RecordingClient::new(rig.broker_address().parse().unwrap());
    client.create_topic("orders", 1).await;
    for id in ["A0", "A1", "A2"] {
        let properties = format!("UNIQ_KEY\x01{id}\x02TRAN_MSG\x01true\x02PGROUP\x01shop\x02");
        client.produce("orders", 0, id, &properties).await;
    }
    let broker = rig.broker_address();
    let half = "RMQ_SYS_TRANS_HALF_TOPIC";
    let last = eventually("the half messages", async || {
        let (mut found, _) = rig.admin.pull(&broker, half, 0, 2, 1).await.ok()?;
        found.pop()
    })
    .await;
    let position = last.physical_offset.to_string();
    let rollback = [
        ("producerGroup", "shop"),
        ("tranStateTableOffset", "2"),
        ("commitLogOffset", &position),
        ("commitOrRollback", "12"),
    ];
    client.ok(request_code::END_TRANSACTION, &rollback).await;

    let browser = ConsoleClient::start(&rig, false).await;
    let expected = json!([{"broker": "broker-a", "open": 2, "isUpperBound": false}]);
    let is_counted = |page: &Value| page["transactions"] == expected;
    browser.json("/waiting.json", is_counted).await;
    rig.stop().await;
}
