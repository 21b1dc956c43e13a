//! Tests an HTTP server under a low limit on open files. The limit applies to the whole process, so
//! this test has its own binary.

#![allow(clippy::unwrap_used, clippy::expect_used)] // a panic is how a test fails

use bytes::Bytes;
use http_body_util::Empty;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// The default soft limit on open files on macOS.
const LOW_LIMIT: u64 = 256;
const CONNECTIONS: usize = 32;

/// A web server, such as the console, accepts its full number of connections even under a low limit
/// on open files. Only servers on probe ports accept fewer connections, because they must leave
/// file descriptors for the store.
#[tokio::test]
async fn a_web_server_keeps_all_the_connections_that_it_allows() {
    let low_limit = Rlimit {
        current: Some(LOW_LIMIT),
        ..getrlimit(Resource::Nofile)
    };
    setrlimit(Resource::Nofile, low_limit).unwrap();

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let respond = |_, _| async { Ok(hyper::Response::new(Empty::<Bytes>::new())) };
    tokio::spawn(remoting::http::serve_requests(
        listener.into(),
        CONNECTIONS,
        respond,
    ));

    let mut streams = Vec::new();
    for _ in 0..CONNECTIONS {
        streams.push(TcpStream::connect(address).await.unwrap());
    }

    // Start with the newest connection. Once the server has answered on it, the server must have
    // accepted all the older connections too.
    for mut stream in streams.into_iter().rev() {
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        assert!(response.contains(" 200 "), "{response}");
    }
}
