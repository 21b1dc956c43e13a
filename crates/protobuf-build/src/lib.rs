//! Generates the message types of `raft-proto` without `protoc`.
//!
//! The published `protobuf-build` 0.14 needs `protoc` 3, but bundles no `protoc` for Apple silicon
//! (tikv/raft-rs#535). This crate replaces `protobuf-build`. It provides only the functions that
//! the build script of `raft-proto` 0.7 calls, and implements them with a parser written in Rust.

use std::path::PathBuf;
use std::{env, fs, io};

/// The input of one run of the code generator.
#[derive(Debug, Default)]
pub struct Builder {
    source_dir: PathBuf,
    include_dirs: Vec<String>,
}

impl Builder {
    /// A builder without input.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the directory whose `.proto` files are compiled.
    pub fn search_dir_for_protos(&mut self, dir: &str) -> &mut Self {
        self.source_dir = dir.into();
        self
    }

    /// Sets the directories in which imports are resolved.
    pub fn includes(&mut self, dirs: &[String]) -> &mut Self {
        self.include_dirs = dirs.to_vec();
        self
    }

    /// Does nothing: the parser has Google's definitions and `rustproto.proto` built in.
    pub fn include_google_protos(&mut self) -> &mut Self {
        self
    }

    /// Writes one module per input file, and a `mod.rs`, to `$OUT_DIR/protos`.
    ///
    /// # Panics
    ///
    /// If a file cannot be read, parsed or written. This fails the calling build script.
    pub fn generate(&self) {
        if let Err(error) = self.try_generate() {
            panic!("cannot compile {}: {error}", self.source_dir.display());
        }
    }

    fn try_generate(&self) -> io::Result<()> {
        let out_dir = PathBuf::from(env::var("OUT_DIR").map_err(io::Error::other)?).join("protos");
        fs::create_dir_all(&out_dir)?;
        let inputs = fs::read_dir(&self.source_dir)?
            .map(|entry| Ok(entry?.path()))
            .collect::<io::Result<Vec<_>>>()?;
        protobuf_codegen_pure::Codegen::new()
            .inputs(inputs)
            .includes(&self.include_dirs)
            .out_dir(out_dir)
            .customize(protobuf_codegen_pure::Customize {
                gen_mod_rs: Some(true),
                ..Default::default()
            })
            .run()
    }
}
