//! Writes the CRDs (one file for each kind) to `crds/` and to the Helm chart, their schemas to
//! `rocketctl`, and their reference page to `docs/`.
//!
//! Run it with `cargo run -p operator-core --bin crdgen`.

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
