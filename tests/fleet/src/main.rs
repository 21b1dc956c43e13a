//! Measures the operator on a real API server with hundreds of clusters. Nodes and pods are
//! simulated and start at once, so the results measure only the operator and Kubernetes. `run.sh`
//! starts the API server.

#[cfg(target_os = "linux")]
mod baseline;
#[cfg(target_os = "linux")]
mod nodes;
#[cfg(target_os = "linux")]
mod operator;
#[cfg(target_os = "linux")]
mod servers;

#[cfg(target_os = "linux")]
#[tokio::main]
async fn main() -> anyhow::Result<()> {
    measurements::run(clap::Parser::parse()).await
}

#[cfg(not(target_os = "linux"))]
fn main() {
    eprintln!("fleet: needs Linux");
    std::process::exit(1);
}

#[cfg(target_os = "linux")]
mod measurements;
