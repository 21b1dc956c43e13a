use std::fs;
use std::path::Path;

use bytes::BytesMut;
use protocol::RemotingCommand;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::*;
use crate::connection::{Connection, RemotingRequestView};
use crate::{ClientConfig, RemotingClient, RemotingService, ServerConfig};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Echoes each request body.
struct TlsEchoService;

impl RemotingService for TlsEchoService {
    type ConnectionState = ();

    fn request(
        &self,
        _: &Arc<Connection>,
        _: &mut (),
        request: RemotingRequestView<'_>,
        out: &mut BytesMut,
    ) {
        let response = RemotingCommand::response(0).with_body(request.body.to_vec());
        response.reply_to(&request).encode(out);
    }
}

/// A certificate authority that signs test certificates.
struct TestCa {
    certificate: rcgen::Certificate,
    issuer: rcgen::Issuer<'static, rcgen::KeyPair>,
}

impl TestCa {
    fn new(name: &str) -> Self {
        let mut params = rcgen::CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let common = rcgen::DnType::CommonName;
        params.distinguished_name.push(common, name);
        let key = rcgen::KeyPair::generate().unwrap();
        Self {
            certificate: params.self_signed(&key).unwrap(),
            issuer: rcgen::Issuer::new(params, key),
        }
    }

    /// Writes `NAME.pem`, `NAME.key` and `ca.pem`. The certificate expires at the start of the year
    /// `expires`. The certificate named `application` is valid only for clients.
    fn sign(&self, directory: &Path, name: &str, expires: i32) {
        let key = rcgen::KeyPair::generate().unwrap();
        let mut params = rcgen::CertificateParams::new([name.to_owned()]).unwrap();
        params.not_after = rcgen::date_time_ymd(expires, 1, 1);
        if name == "application" {
            params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ClientAuth];
        }
        let made = params.signed_by(&key, &self.issuer).unwrap();
        fs::write(directory.join(format!("{name}.key")), key.serialize_pem()).unwrap();
        fs::write(directory.join(format!("{name}.pem")), made.pem()).unwrap();
        fs::write(directory.join("ca.pem"), self.certificate.pem()).unwrap();
    }
}

/// Parses settings as users write them. `@` stands for the directory.
fn settings(directory: &Path, text: &str) -> TlsSettings {
    let path = directory.join("tls.properties");
    fs::write(&path, text.replace('@', &directory.to_string_lossy())).unwrap();
    TlsSettings::read(Some(&path), &[]).unwrap().0
}

async fn serve(tls: &Arc<TlsContext>) -> (String, CancellationToken) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let config = ServerConfig {
        tls: Some(Arc::clone(tls)),
        ..ServerConfig::default()
    };
    let stop = CancellationToken::new();
    tokio::spawn(crate::serve(
        listener.into(),
        config,
        Arc::new(TlsEchoService),
        stop.clone(),
    ));
    (address, stop)
}

fn client(tls: Option<Arc<TlsContext>>) -> RemotingClient {
    RemotingClient::new(ClientConfig {
        tls,
        ..ClientConfig::default()
    })
}

fn client_with(directory: &Path, text: &str) -> RemotingClient {
    let text = format!("tls.enable=true\n{text}");
    client(Some(
        TlsContext::for_client(settings(directory, &text)).unwrap(),
    ))
}

/// Whether the server echoes a body of this size.
async fn echoes(client: &RemotingClient, address: &str, size: usize) -> bool {
    let body = vec![7; size];
    let request = RemotingCommand::request(10).with_body(body.clone());
    let response = client.invoke(address, request, TIMEOUT).await;
    response.is_ok_and(|response| response.body == body)
}

#[tokio::test]
async fn one_port_serves_tls_and_plaintext_by_default() {
    let directory = tempfile::tempdir().unwrap();
    let tls = TlsContext::for_server(TlsSettings::read(None, &[]).unwrap().0).unwrap();
    let (address, stop) = serve(&tls).await;
    let plain = client(None);
    let encrypted = client_with(directory.path(), "");
    for size in [0, 10, 3_000_000] {
        assert!(echoes(&plain, &address, size).await, "{size}");
        assert!(echoes(&encrypted, &address, size).await, "{size}");
    }
    assert_eq!((tls.rejected_count(), tls.expires()), (0, None));
    // Stopping the server also closes its connections.
    stop.cancel();
    encrypted.shutdown().await;
}

#[tokio::test]
async fn each_tls_mode_rejects_the_connections_that_it_does_not_allow() {
    let directory = tempfile::tempdir().unwrap();
    for (mode, plain, encrypted) in [
        ("disabled", true, false),
        ("permissive", true, true),
        ("enforcing", false, true),
    ] {
        let settings = settings(directory.path(), &format!("tls.server.mode={mode}\n"));
        let tls = TlsContext::for_server(settings).unwrap();
        let (address, _stop) = serve(&tls).await;
        assert_eq!(echoes(&client(None), &address, 9).await, plain, "{mode}");
        let client = client_with(directory.path(), "");
        assert_eq!(echoes(&client, &address, 9).await, encrypted, "{mode}");
        assert_eq!(
            tls.rejected_count(),
            u64::from(!(plain && encrypted)),
            "{mode}"
        );
    }
}

#[tokio::test]
async fn a_plaintext_client_gets_an_error_that_tls_is_required() {
    let directory = tempfile::tempdir().unwrap();
    let tls =
        TlsContext::for_server(settings(directory.path(), "tls.server.mode=enforcing\n")).unwrap();
    let (address, _stop) = serve(&tls).await;
    let client = client(None);
    let response = client.invoke(&address, RemotingCommand::request(10), TIMEOUT);
    let response = response.await.unwrap();
    let remark = response.remark.unwrap();
    assert!(remark.contains("only connections with TLS"), "{remark}");
}

#[test]
fn rejected_addresses_are_logged_once_a_minute_up_to_a_limit() {
    let mut named = TlsRejectionLogThrottle::default();
    let start = Instant::now();
    let address = |n: u32| IpAddr::from(n.to_be_bytes());
    assert!(named.is_due(address(1), start));
    assert!(!named.is_due(address(1), start + REJECTION_LOG_INTERVAL / 2));
    assert!(named.is_due(address(2), start + REJECTION_LOG_INTERVAL / 2));
    assert!(named.is_due(address(1), start + REJECTION_LOG_INTERVAL));
    let later = start + 3 * REJECTION_LOG_INTERVAL;
    let due = (0..1000).filter(|n| named.is_due(address(*n), later));
    assert_eq!(due.count(), MAX_LOGGED_ADDRESSES);
}

#[tokio::test]
async fn both_sides_check_certificates() {
    let directory = tempfile::tempdir().unwrap();
    let own = TestCa::new("own");
    let other = directory.path().join("other");
    fs::create_dir(&other).unwrap();
    TestCa::new("other").sign(&other, "stranger", 2100);
    own.sign(directory.path(), "late", 2020);
    own.sign(directory.path(), "client", 2100);
    own.sign(directory.path(), "server", 2100);
    let text = "tls.server.certPath=@/server.pem\ntls.server.keyPath=@/server.key\ntls.server.authClient=true\ntls.server.trustCertPath=@/ca.pem\n";
    let tls = TlsContext::for_server(settings(directory.path(), text)).unwrap();
    assert_eq!(tls.expires(), Some(4_102_444_800));

    let (address, _stop) = serve(&tls).await;
    let checks = "tls.client.authServer=true\ntls.client.trustCertPath=@/ca.pem\n";
    for (welcome, text) in [
        (
            true,
            "tls.client.certPath=@/client.pem\ntls.client.keyPath=@/client.key\n",
        ),
        (false, ""),
        (
            false,
            "tls.client.certPath=@/late.pem\ntls.client.keyPath=@/late.key\n",
        ),
        (
            false,
            "tls.client.certPath=@/other/stranger.pem\ntls.client.keyPath=@/other/stranger.key\n",
        ),
    ] {
        let client = client_with(directory.path(), &format!("{checks}{text}"));
        assert_eq!(echoes(&client, &address, 9).await, welcome, "{text}");
    }

    // The client rejects a server whose certificate was not signed by the authority that the client
    // trusts.
    let text = "tls.client.certPath=@/client.pem\ntls.client.keyPath=@/client.key\ntls.client.authServer=true\ntls.client.trustCertPath=@/other/ca.pem\n";
    assert!(!echoes(&client_with(directory.path(), text), &address, 9).await);
}

#[tokio::test]
async fn a_peer_needs_a_certificate_even_if_clients_need_none() {
    let directory = tempfile::tempdir().unwrap();
    let own = TestCa::new("own");
    own.sign(directory.path(), "server", 2100);
    own.sign(directory.path(), "slave", 2100);
    let text = "tls.server.certPath=@/server.pem\ntls.server.keyPath=@/server.key\ntls.server.authPeers=true\ntls.server.trustCertPath=@/ca.pem\n";
    let tls = TlsContext::for_server(settings(directory.path(), text)).unwrap();
    let (address, _stop) = serve(&tls).await;
    assert!(echoes(&client_with(directory.path(), ""), &address, 9).await);
    assert!(echoes(&client(None), &address, 9).await);

    let read = |name: &str| fs::read_to_string(directory.path().join(name)).unwrap();
    own.sign(directory.path(), "application", 2100);
    let [slave, application] = ["slave", "application"].map(|name| {
        TlsContext::from_pem(&ClientTlsPemBundle {
            certificate: read(&format!("{name}.pem")),
            key: read(&format!("{name}.key")),
            ca_certificate: Some(read("ca.pem")),
        })
    });
    assert_eq!(expires(&read("slave.pem")), Some(4_102_444_800));
    let stranger = TlsContext::for_client(settings(directory.path(), "tls.enable=true\n"));
    let stranger = stranger.unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    for (side, welcome) in [
        (slave.unwrap(), true),
        (application.unwrap(), false),
        (stranger, false),
        (TlsContext::disabled(), false),
    ] {
        let connect = async {
            let stream = TcpStream::connect(address.parse().unwrap()).await.unwrap();
            let mut stream = side.connect(&address, stream).await.ok()?;
            stream.write_all(b"x").await.ok()?;
            Some(stream)
        };
        let accept = async {
            let (stream, _) = listener.accept().await.unwrap();
            tls.accept_peer_or_log(stream.into()).await.is_ok()
        };
        let (_connection, accepted) = tokio::join!(connect, accept);
        assert_eq!(accepted, welcome);

        // Even on a port for clients, the server recognizes whether a peer is another server.
        let connect = async {
            let stream = TcpStream::connect(address.parse().unwrap()).await.unwrap();
            let mut stream = side.connect(&address, stream).await.unwrap();
            stream.write_all(b"x").await.unwrap();
            stream
        };
        let accept = async {
            tls.accept_or_log(listener.accept().await.unwrap().0.into(), None)
                .await
                .unwrap()
        };
        let (_connection, accepted) = tokio::join!(connect, accept);
        assert_eq!(accepted.is_certified(), welcome);
    }
}

#[tokio::test]
async fn certificates_are_reloaded_without_closing_connections() {
    let directory = tempfile::tempdir().unwrap();
    let authority = TestCa::new("own");
    authority.sign(directory.path(), "server", 2100);
    let text = "tls.server.certPath=@/server.pem\ntls.server.keyPath=@/server.key\n";
    let tls = TlsContext::for_server(settings(directory.path(), text)).unwrap();
    let (address, _stop) = serve(&tls).await;
    let before = client_with(directory.path(), "");
    assert!(echoes(&before, &address, 9).await);
    let connection = before.connection(&address).await.unwrap().id();
    assert!(!tls.refresh().unwrap(), "nothing has changed");

    // Simulate a rotation in progress: the new certificate has been written, but its key has not.
    let key = fs::read(directory.path().join("server.key")).unwrap();
    authority.sign(directory.path(), "server", 2090);
    let new_key = fs::read(directory.path().join("server.key")).unwrap();
    fs::write(directory.path().join("server.key"), key).unwrap();
    let error = tls.refresh().unwrap_err().to_string();
    assert!(
        error.contains("does not belong to the certificate"),
        "{error}"
    );
    assert_eq!(tls.expires(), Some(4_102_444_800), "the old one is in use");
    assert!(echoes(&client_with(directory.path(), ""), &address, 9).await);

    let new = fs::read(directory.path().join("server.pem")).unwrap();
    authority.sign(directory.path(), "server", 2020);
    let error = tls.refresh().unwrap_err().to_string();
    assert!(error.contains("has expired"), "{error}");
    assert!(echoes(&client_with(directory.path(), ""), &address, 9).await);

    fs::write(directory.path().join("server.pem"), new).unwrap();
    fs::write(directory.path().join("server.key"), new_key).unwrap();
    assert!(tls.refresh().unwrap());
    assert_eq!(tls.expires(), Some(3_786_912_000));
    assert!(echoes(&client_with(directory.path(), ""), &address, 9).await);
    assert!(echoes(&before, &address, 9).await);
    assert_eq!(before.connection(&address).await.unwrap().id(), connection);
}

#[tokio::test]
async fn keys_with_a_password_work_on_both_sides() {
    let directory = tempfile::tempdir().unwrap();
    let fixtures = std::path::absolute("tests/fixtures/tls").unwrap();
    let fixtures = fixtures.display();
    for key in ["encrypted.key", "aes.key", "des3.key"] {
        let files = |side: &str| {
            format!(
                "tls.{side}.certPath={fixtures}/server.pem\ntls.{side}.keyPath={fixtures}/{key}\ntls.{side}.keyPassword=123456\n"
            )
        };
        let text = files("server") + "tls.server.need.client.auth=require\n";
        let tls = TlsContext::for_server(settings(directory.path(), &text)).unwrap();
        assert!(!format!("{tls:?}").contains("123456"));
        let (address, _stop) = serve(&tls).await;
        assert!(
            echoes(
                &client_with(directory.path(), &files("client")),
                &address,
                9
            )
            .await,
            "{key}"
        );
    }
}

#[test]
fn files_that_cannot_be_used_are_refused_with_a_remedy() {
    let directory = tempfile::tempdir().unwrap();
    let fixtures = Path::new("tests/fixtures/tls");
    for name in ["server.pem", "encrypted.key", "plain.key"] {
        fs::copy(fixtures.join(name), directory.path().join(name)).unwrap();
    }
    let load = |text: &str| {
        let loaded = TlsContext::for_server(settings(directory.path(), text));
        loaded.map_or_else(|error| error.to_string(), |_| String::new())
    };
    let files = "tls.server.certPath=@/server.pem\ntls.server.keyPath=";
    let error = load(&format!(
        "{files}@/encrypted.key\ntls.server.keyPassword=654321\n"
    ));
    assert!(error.contains("openssl pkcs8 -provider legacy"), "{error}");
    assert!(!error.contains("654321"), "{error}");

    // The certificate from upstream's guide is an X.509 version 1 certificate, and must be
    // accepted.
    assert_eq!(load(&format!("{files}@/plain.key\n")), "");
    for (text, expected) in [
        (
            "tls.server.certPath=@/server.pem\n",
            "tls.server.keyPath is not set",
        ),
        (
            "tls.test.mode.enable=false\n",
            "tls.server.certPath is not set",
        ),
        (
            "tls.server.authClient=true\n",
            "tls.server.trustCertPath is not set",
        ),
        (
            "tls.server.certPath=@/plain.key\ntls.server.keyPath=@/plain.key\n",
            "expected a certificate",
        ),
        (
            "tls.server.certPath=@/server.pem\ntls.server.keyPath=@/server.pem\n",
            "expected a private key",
        ),
        (
            "tls.server.certPath=@/none.pem\ntls.server.keyPath=@/plain.key\n",
            "cannot read",
        ),
    ] {
        let error = load(text);
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[tokio::test]
async fn a_broken_handshake_ends_its_connection() {
    let tls = TlsContext::for_server(TlsSettings::read(None, &[]).unwrap().0).unwrap();
    let (address, _stop) = serve(&tls).await;
    let mut stream = TcpStream::connect(address.parse().unwrap()).await.unwrap();
    // A TLS record that contains an unknown message.
    stream
        .write_all(&[HANDSHAKE, 3, 1, 0, 4, 99, 0, 0, 0])
        .await
        .unwrap();
    let mut rest = Vec::new();
    let read = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut rest)).await;
    let _ = read.expect("the connection stays open");
    assert!(echoes(&client(None), &address, 9).await);
}

#[tokio::test]
async fn only_permitted_versions_and_cipher_suites_are_used() {
    let directory = tempfile::tempdir().unwrap();
    let server = |text| TlsContext::for_server(settings(directory.path(), text));
    for (permitted, other) in [
        ("tls.protocols=TLSv1.3", "tls.protocols=TLSv1.2"),
        ("tls.protocols=TLSv1.1, TLSv1.2", "tls.protocols=TLSv1.3"),
        (
            "tls.ciphers=TLS_AES_256_GCM_SHA384",
            "tls.ciphers=TLS_AES_128_GCM_SHA256",
        ),
    ] {
        let (address, _stop) = serve(&server(permitted).unwrap()).await;
        for (text, is_served) in [("", true), (permitted, true), (other, false)] {
            let client = client_with(directory.path(), text);
            assert_eq!(
                echoes(&client, &address, 9).await,
                is_served,
                "{permitted}, {text}"
            );
        }
    }

    assert!(matches!(
        server("tls.protocols=TLSv1.1"),
        Err(TlsSetupError::NoCipherSuite(_))
    ));
}

#[test]
fn servers_verify_each_other_only_if_both_directions_are_checked() {
    let directory = tempfile::tempdir().unwrap();
    TestCa::new("ca").sign(directory.path(), "server", 2099);
    for (checks, is_mutual) in [
        ("tls.server.authPeers=true", false),
        (
            "tls.client.authServer=true\ntls.server.authClient=true",
            false,
        ),
        (
            "tls.client.authServer=true\ntls.server.authClient=true\ntls.server.mode=enforcing",
            true,
        ),
        (
            "tls.client.authServer=true\ntls.server.authPeers=true",
            true,
        ),
    ] {
        let text = format!(
            "tls.enable=true\ntls.server.trustCertPath=@/ca.pem\ntls.client.trustCertPath=@/ca.pem\n{checks}"
        );
        let tls = TlsContext::for_server(settings(directory.path(), &text)).unwrap();
        assert_eq!(tls.is_mutual(), is_mutual, "{checks}");
    }
}
