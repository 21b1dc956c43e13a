//! Generates the CRDs and the files that are derived from them. The CRDs, one file for each kind,
//! go to `crds/` and to the Helm chart. Their schemas go to `rocketctl`, and their reference page
//! goes to `docs/`.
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
