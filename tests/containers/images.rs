//! Tests the metadata that the container images declare. They cover both the images that Docker
//! builds and the image archives that `deploy/images.sh` writes.

use std::process::Command;

use serde_json::{Value, json};

use crate::docker::{Container, assert_contains, docker, image, run, setting};

fn config(image: &str) -> Value {
    let mut inspect = docker(&format!("image inspect {image} --format"));
    serde_json::from_str(&run(inspect.arg("{{json .Config}}"))).unwrap()
}

#[track_caller]
fn assert_declares(image: &str, program: &str) {
    let (user, port) = match program {
        "mqnamesrv" => ("3000:3000", "9876/tcp"),
        "mqbroker" => ("3000:3000", "10911/tcp"),
        "rocketctl" => ("65532:65532", "8090/tcp"),
        _ => ("65532:65532", "8080/tcp"),
    };
    let config = config(image);
    assert_eq!(config["User"], user, "{image}");
    assert!(config["ExposedPorts"][port].is_object(), "{config}");
    let label = |name: &str| &config["Labels"][format!("org.opencontainers.image.{name}")];
    assert_eq!(label("title"), program);
    assert_eq!(label("version"), env!("CARGO_PKG_VERSION"));
    assert_eq!(label("licenses"), env!("CARGO_PKG_LICENSE"));
    if program != "operator" {
        let check = json!(["CMD", program, "--health-check"]);
        assert_eq!(config["Healthcheck"]["Test"], check, "{image}");
    }
}

#[test]
fn each_image_has_its_user_ports_labels_and_health_check_and_runs_as_a_pod_would() {
    for program in ["mqnamesrv", "mqbroker", "rocketctl", "operator"] {
        assert_declares(&image(program), program);
        let options = "--user 65532:65532 --read-only --cap-drop ALL";
        let container = Container::start(options, program, "--version");
        assert_eq!(container.await_exit(), 0);
        assert_contains(&container.log(), env!("CARGO_PKG_VERSION"));
    }
}

#[test]
fn an_archive_that_is_built_without_docker_has_the_same_image() {
    let directory = tempfile::tempdir().unwrap();
    let repository = format!("{}/archive", setting("TEST_PREFIX"));
    let mut build = Command::new("../deploy/images.sh");
    build.arg(directory.path()).arg("mqbroker");
    run(build.env("REPOSITORY", &repository).env("TAG", "dev"));
    run(docker("load --input").arg(directory.path().join("mqbroker.tar")));
    let image = format!("{repository}/mqbroker:dev");
    assert_declares(&image, "mqbroker");
    for store in ["/home/rocketmq/store", "/data/store"] {
        let options = format!("-v {store} -e ROCKETMQ_STORE_PATH_ROOT_DIR={store} --entrypoint sh");
        Container::start_image(&options, &image, "mqbroker").await_log("boot success");
    }
}
