//! Writes the custom resource definitions, one file for each kind, into `crds/` and into the chart,
//! their schemas into `rocketctl`, and their reference into `docs/`:
//! `cargo run -p operator-core --bin crdgen`.

use std::path::Path;
use std::process::ExitCode;

fn main() -> ExitCode {
    match write() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("crdgen: {error}");
            ExitCode::FAILURE
        }
    }
}

fn write() -> Result<(), Box<dyn std::error::Error>> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    for (path, text) in operator_core::api::generated_files()? {
        std::fs::write(root.join(path), text)?;
    }
    Ok(())
}
