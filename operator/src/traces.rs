//! Exports traces of reconciles with OpenTelemetry. Each reconcile has a span, with a child span
//! for every request to the Kubernetes API and to brokers. Traces are sent only if the standard
//! variable `OTEL_EXPORTER_OTLP_ENDPOINT` names a collector.

use anyhow::Context as _;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry_otlp::SpanExporter;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::SdkTracerProvider;
use tracing::Subscriber;
use tracing_subscriber::Layer;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::registry::LookupSpan;

/// The variables that name a collector.
const ENDPOINTS: [&str; 2] = [
    "OTEL_EXPORTER_OTLP_ENDPOINT",
    "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT",
];

/// Keeps the trace exporter alive, and flushes the remaining spans when it is dropped.
pub(crate) struct TracerGuard(SdkTracerProvider);

impl TracerGuard {
    /// Starts the exporter. Returns `None` if no collector is configured. Must be called inside a
    /// tokio runtime.
    pub(crate) fn init() -> anyhow::Result<Option<Self>> {
        let is_set = |name| std::env::var_os(name).is_some_and(|value| !value.is_empty());
        if !ENDPOINTS.iter().any(is_set) {
            return Ok(None);
        }

        let exporter = SpanExporter::builder()
            .with_tonic()
            .build()
            .context("cannot send traces")?;
        let mut resource = Resource::builder();
        if std::env::var_os("OTEL_SERVICE_NAME").is_none() {
            resource = resource.with_service_name("rocketcluster-operator");
        }
        let provider = SdkTracerProvider::builder()
            .with_batch_exporter(exporter)
            .with_resource(resource.build());
        Ok(Some(Self(provider.build())))
    }

    /// Returns the layer that exports the spans of reconciles and of their requests. Log lines are
    /// not included.
    pub(crate) fn layer<S>(&self) -> impl Layer<S> + use<S>
    where
        S: Subscriber + for<'span> LookupSpan<'span>,
    {
        let spans = Targets::new()
            .with_target("kube_runtime::controller", LevelFilter::INFO)
            .with_target("kube_client::client::builder", LevelFilter::DEBUG)
            .with_target("admin", LevelFilter::DEBUG);
        tracing_opentelemetry::layer()
            .with_tracer(self.0.tracer("operator"))
            .with_filter(spans)
    }
}

impl Drop for TracerGuard {
    fn drop(&mut self) {
        if let Err(error) = self.0.shutdown() {
            tracing::warn!(%error, "the last traces were not sent");
        }
    }
}
