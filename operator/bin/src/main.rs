use std::process::ExitCode;

use clap::{Parser, Subcommand};
use operator::config::OperatorRunArgs;

/// The RocketCluster operator.
#[derive(Parser)]
#[command(name = "operator", version, arg_required_else_help = true)]
struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Runs the operator until it receives SIGTERM or SIGINT
    Run(Box<OperatorRunArgs>),
    /// Checks that an installed operator works
    Check(Box<OperatorRunArgs>),
    /// Prints the custom resource definitions
    Crd,
}

fn main() -> ExitCode {
    let result = match Args::parse().command {
        Command::Run(args) => operator::run::run(*args),
        Command::Check(args) => operator::run::check_installation(*args),
        Command::Crd => operator_core::api::crds_yaml()
            .map(|text| print!("{text}"))
            .map_err(anyhow::Error::from),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("operator: {error:#}");
            ExitCode::FAILURE
        }
    }
}
