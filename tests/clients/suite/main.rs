//! Runs unmodified clients, tools and servers, installed from their package registries, against our
//! servers. Our servers run as separate processes.
//!
//! ```sh
//! cargo test --workspace --test clients                 # everything
//! cargo test --workspace --test clients java-4.9.8      # one test
//! cargo test --workspace --test clients -- go node      # several
//! cargo test --workspace --test clients -- --list
//! ```
//!
//! `install.sh` fetches what the selected tests need. [`settings::Settings`] lists the environment
//! variables.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test fails by panicking"
)]

mod access;
mod benchmark;
mod cluster;
mod compatibility;
mod context;
mod examples;
mod failover;
mod migration;
mod mqadmin;
mod programs;
mod proxy;
mod runner;
mod sandbox;
mod scenarios;
mod settings;
mod setup;

use std::process::ExitCode;

use crate::runner::{Schedule, Test};
use crate::scenarios::Timeouts;

/// The packages that `grpc-order/main.py` uses.
const GRPC_AGENTS: [&str; 4] = ["grpc-java", "grpc-go", "grpc-python", "grpc-node"];

fn main() -> ExitCode {
    let tests = [
        long_tests(),
        client_tests(),
        java_tests(),
        grpc_tests(),
        framework_tests(),
        example_tests(),
    ];
    runner::run(tests.into_iter().flatten().collect())
}

fn long_tests() -> Vec<Test> {
    let store = |version| {
        Test::new(format!("store-{version}"), move |cx| {
            migration::shared_store(cx, version)
        })
        .needs(["java-4.9.8", &format!("servers-{version}")])
    };

    let tests = [
        Test::new(migration::REPLICATION_TEST, migration::mixed_groups).needs([
            "java-4.9.8",
            "servers-4.9.7",
            "servers-5.3.3",
        ]),
        Test::new("dledger", failover::dledger).needs([
            "java-4.9.8",
            "java-5.3.3",
            "go",
            "servers-4.9.7",
        ]),
        store("5.3.3"),
        store("4.9.7"),
    ];
    tests
        .map(|test| test.only_ours().schedule(Schedule::First))
        .into()
}

/// Returns two tests for each client. The first runs all of the client's scenarios with long
/// timeouts. The second runs one scenario with the client's default timeouts.
fn client_tests() -> Vec<Test> {
    let both_timeouts = |client: &'static str| {
        [
            Test::new(client, move |cx| {
                scenarios::client(cx, client, Timeouts::Long)
            }),
            Test::new(format!("{client}::default-timeouts"), move |cx| {
                scenarios::client(cx, client, Timeouts::Default);
            })
            .schedule(Schedule::Alone),
        ]
        .map(|test| test.needs([client]))
    };

    let remoting = ["java-5.3.3", "java-4.9.8", "go", "python", "node"];
    let grpc = [
        "grpc-java",
        "grpc-go",
        "grpc-python",
        "grpc-node",
        "grpc-rust",
    ];
    let mut tests: Vec<_> = remoting.into_iter().flat_map(both_timeouts).collect();
    tests.extend(
        grpc.into_iter()
            .flat_map(both_timeouts)
            .map(Test::only_ours),
    );
    tests.push(
        Test::new("secured-go", access::plain_acl_with_go)
            .needs(["go"])
            .only_ours(),
    );
    tests
}

fn java_tests() -> Vec<Test> {
    let mut tests = Vec::new();
    for version in ["5.3.3", "4.9.8"] {
        let test = |name: &str, body: fn(&context::TestContext, &str)| {
            Test::new(format!("{name}-{version}"), move |cx| body(cx, version))
                .needs([&format!("java-{version}")])
        };
        tests.extend([
            test("mqadmin", mqadmin::apache),
            test("binary", scenarios::binary_headers),
            test("secured", access::plain_acl_with_tls).only_ours(),
            test("benchmark", benchmark::run).schedule(Schedule::Saturating),
        ]);
    }

    let only_ours = [
        Test::new(mqadmin::ROCKETCTL_TEST, mqadmin::rocketctl),
        Test::new("users-5.3.3", access::users),
    ];
    tests.extend(only_ours.map(|test| test.needs(["java-5.3.3"]).only_ours()));
    tests
}

fn grpc_tests() -> Vec<Test> {
    let tests = [
        Test::new("grpc-lite", failover::lite_consumers).needs(GRPC_AGENTS),
        Test::new("grpc-dledger", failover::grpc_election).needs(["grpc-java"]),
        Test::new("grpc-restart", failover::grpc_restart).needs(["grpc-java"]),
        Test::new("grpc-retries", scenarios::retries).needs(GRPC_AGENTS),
        Test::new(proxy::PACKAGE, proxy::new_groups).needs([
            proxy::PACKAGE,
            "grpc-python",
            "java-5.3.3",
        ]),
        Test::new("namespaces-5.3.3", scenarios::namespaces).needs(["java-5.3.3", "grpc-python"]),
        Test::new("grpc-fifo", scenarios::message_groups).needs(GRPC_AGENTS),
    ];
    tests.map(Test::only_ours).into()
}

/// Returns the tests of the example programs in the docs. No other test runs at the same time as
/// these tests, because the examples use their clients' default timeouts.
fn example_tests() -> Vec<Test> {
    let tests = [
        Test::new("example-java", examples::java).needs(["java-5.3.3"]),
        Test::new("example-go", examples::go).needs(["example-go"]),
        Test::new("example-python", examples::python).needs(["grpc-python"]),
    ];
    tests
        .map(|test| test.only_ours().schedule(Schedule::Alone))
        .into()
}

/// Returns the framework tests, which are named `PROFILE-VERSION` after the profiles in
/// `frameworks/pom.xml`.
fn framework_tests() -> Vec<Test> {
    let test = |package: &'static str, body: fn(&context::TestContext, &str)| {
        Test::new(package, move |cx| body(cx, package)).needs([package])
    };
    vec![
        test("alibaba-3.5.8", scenarios::framework),
        test("spring-2.3.6", scenarios::framework),
        test("spring-grpc-2.3.1", scenarios::framework).only_ours(),
        test("spring-cloud-2023.0.3.3", scenarios::framework),
        test("streams-1.1.1", failover::streams).only_ours(),
    ]
}
