//! Writes the custom resource definitions, one file for each kind, into `crds/` and into the chart:
//! `cargo run -p operator-core --bin crdgen`.

use std::path::Path;
use std::process::ExitCode;

/// The directories that have the files, in the root of the repository.
const OUTPUT_DIRS: [&str; 2] = ["crds", "charts/rocketcluster-operator/files"];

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
    for (name, text) in operator_core::api::crd_files()? {
        for directory in OUTPUT_DIRS {
            std::fs::write(root.join(directory).join(&name), &text)?;
        }
    }
    Ok(())
}
