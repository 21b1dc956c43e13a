//! Upstream reads security settings and store paths from several places. Wherever such a setting is
//! given, this broker must either apply it or fail to start.

use std::process::Command;

/// Runs `mqbroker` in a directory that contains `files`. Returns its standard output, or its error.
fn run(args: &str, variables: &[(&str, &str)], files: &[(&str, &str)]) -> Result<String, String> {
    let directory = tempfile::tempdir().unwrap();
    std::fs::create_dir(directory.path().join("conf")).unwrap();
    for (name, text) in files {
        std::fs::write(directory.path().join(name), text).unwrap();
    }
    let output = Command::new(env!("CARGO_BIN_EXE_mqbroker"))
        .args(args.split_whitespace())
        .current_dir(&directory)
        .env_clear()
        // No test needs a running broker. This address is not local, so every start fails at the
        // bind.
        .env("ROCKETMQ_BIND_ADDRESS", "192.0.2.1")
        .envs(variables.iter().copied())
        .output()
        .unwrap();

    if output.status.success() {
        Ok(String::from_utf8(output.stdout).unwrap())
    } else {
        Err(String::from_utf8(output.stderr).unwrap())
    }
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "no {part:?} in {text}");
}

#[test]
fn system_properties_name_the_store_and_its_limits() {
    let options = "-Xmx1g -Duser.home=/data -Drocketmq.namesrv.addr=a:1;b:1 -Drocketmq.broker.diskSpaceWarningLevelRatio=0.8";
    let variables = [("HOME", "/home"), ("JAVA_OPT_EXT", options)];
    let printed = run("-p", &variables, &[]).unwrap();
    assert_contains(&printed, "storePathRootDir=/data/store\n");
    assert_contains(&printed, "namesrvAddr=a:1;b:1\n");
    assert_contains(&printed, "diskSpaceWarningLevelRatio=80\n");
    let printed = run(
        "-p -c b.conf",
        &variables,
        &[("b.conf", "storePathRootDir=/own")],
    );
    assert_contains(&printed.unwrap(), "storePathRootDir=/own\n");
}

#[test]
fn service_link_environment_variables_set_no_config_key() {
    let variables = [
        ("ROCKETMQ_HTTP_PORT", "tcp://10.0.0.1:80"),
        ("ROCKETMQ_LISTEN_PORT", "udp://[fd00::1]:53"),
        ("ROCKETMQ_BROKER_PORT", "tcp://10.0.0.2:10911"),
        ("ROCKETMQ_BROKER_NAME", "/shop/rocketmq-broker"),
        ("ROCKETMQ_GRPC_SERVER_PORT", "9081"),
    ];
    let files = [("b.conf", "brokerName=a\nlistenPort=20911")];
    let printed = run("-p -c b.conf", &variables, &files).unwrap();

    for line in [
        "httpPort=10913\n",
        "listenPort=20911\n",
        "brokerName=a\n",
        "grpcServerPort=9081\n",
    ] {
        assert_contains(&printed, line);
    }

    let mistyped = run("-p", &[("ROCKETMQ_HTTP_PORT", "80a")], &[]);
    assert_contains(&mistyped.unwrap_err(), "ROCKETMQ_HTTP_PORT");
}

#[test]
fn system_properties_name_the_files_for_tls_and_accounts() {
    let files = [
        ("b.conf", "aclEnable=true"),
        ("conf/plain_acl.yml", "accounts: ["),
    ];
    for (option, error) in [
        (
            "-Dtls.config.file=missing.properties",
            "cannot read missing.properties",
        ),
        ("-Drocketmq.home.dir=.", "conf/plain_acl.yml"),
        ("-Drocketmq.acl.plain.file=/conf/other.yml", "aclConfigPath"),
        ("-Drocketmq.namesrv.domain=example.org", "namesrvAddr"),
    ] {
        assert_contains(
            &run("-c b.conf", &[("JAVA_OPT", option)], &files).unwrap_err(),
            error,
        );
    }

    let default = [("JAVA_OPT", "-Drocketmq.acl.plain.file=/conf/plain_acl.yml")];
    run("-p -c b.conf", &default, &files).unwrap();
}

#[test]
fn proxy_config_names_the_broker_config_and_may_require_security() {
    let run_with = |args, proxy| {
        let files = [
            ("conf/rmq-proxy.json", proxy),
            ("conf/broker.conf", "storePathRootDir=/default"),
            ("b.conf", "storePathRootDir=/named\naclEnable=true"),
        ];
        run(args, &[("ROCKETMQ_HOME", ".")], &files)
    };
    assert_contains(
        &run_with("-p --enable-proxy", "{}").unwrap(),
        "storePathRootDir=/default\n",
    );

    let protected = r#"{"brokerConfigPath": "b.conf", "enableACL": true}"#;
    assert_contains(
        &run_with("-p --enable-proxy", protected).unwrap(),
        "storePathRootDir=/named\n",
    );

    let open = run_with(
        "-p -pc conf/rmq-proxy.json",
        r#"{"authenticationEnabled": true}"#,
    );
    assert_contains(&open.unwrap_err(), "authenticationEnabled");
    assert_contains(
        &run_with("-p -pc=typo.json", "{}").unwrap_err(),
        "cannot read typo.json",
    );
}

#[test]
fn proxy_config_keys_take_effect_or_are_reported() {
    let run_with = |args, proxy| {
        run(
            args,
            &[],
            &[("p.json", proxy), ("b.conf", "grpcServerPort=1")],
        )
    };

    for (args, proxy, line) in [
        ("-p", "{}", "grpcServerPort=0\n"),
        ("-p --enable-proxy", "{}", "grpcServerPort=8081\n"),
        ("-p --enable-proxy -c b.conf", "{}", "grpcServerPort=1\n"),
        (
            "-p -c b.conf -pc p.json",
            r#"{"grpcServerPort": 2}"#,
            "grpcServerPort=2\n",
        ),
        ("sh mqproxy -p -pm LOCAL", "{}", "grpcServerPort=8081\n"),
        (
            "mqproxy -p -pc p.json",
            r#"{"proxyMode": "local", "namesrvAddr": "a:1"}"#,
            "namesrvAddr=a:1\n",
        ),
    ] {
        assert_contains(&run_with(args, proxy).unwrap(), line);
    }

    let certificate = r#"{"tlsTestModeEnable": false, "tlsCertPath": "proxy.crt"}"#;
    for (args, proxy, said) in [
        (
            "sh mqproxy -n a:1",
            "{}",
            "start each broker with --enable-proxy",
        ),
        (
            "-pc p.json",
            r#"{"grpcServerPort": "x"}"#,
            "expected a port",
        ),
        (
            "-pc p.json",
            r#"{"remotingListenPort": 1}"#,
            "no effect here: remotingListenPort",
        ),
        ("-pc p.json", certificate, "cannot read proxy.crt"),
        (
            "-pc p.json -Dtls.server.certPath=other.crt",
            certificate,
            "one certificate",
        ),
    ] {
        assert_contains(&run_with(args, proxy).unwrap_err(), said);
    }
}
