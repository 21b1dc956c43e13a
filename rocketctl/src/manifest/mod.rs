//! Reads a RocketCluster from YAML and validates it, first like an API server (with the CRD's
//! schema and CEL rules) and then like the operator.

mod apply;
mod metadata;
mod patterns;
mod yaml;

use std::fmt::Display;
use std::io::Read as _;
use std::path::Path;
use std::sync::LazyLock;

use anyhow::{Context, Result, anyhow, bail};
use broker::BrokerSettings;
use operator_core::api::{self, PullPolicy, RocketCluster, SecurityEnforcementMode};
use operator_core::validate::{
    OperatorDefaults, ValidatedClusterSpec, ValidatedConsoleSpec, validate,
};
use serde_json::{Map, Value};

pub(crate) use self::apply::ManifestFiles;
pub(crate) use self::metadata::ManifestMetadata;
use self::yaml::YamlError;
use crate::state::secrets::{self, KubeSecretsByName};

/// The maximum size of a file in bytes. etcd would not accept a larger object either.
const MAX_FILE: u64 = 1_500_000;
const DEFAULT_NAMESPACE: &str = "default";
const METADATA_KINDS: [&str; 3] = ["RocketTopic", "RocketConsumerGroup", "RocketUser"];
/// Field names that users may expect but that do not exist, each with the field to use instead.
const REPLACED_FIELDS: [(&str, &str); 1] = [("spec.access", "spec.listeners")];

/// Why a manifest is refused: one message for each problem, without the name of the file.
#[derive(Debug)]
pub(crate) struct ManifestProblems(Vec<String>);

impl ManifestProblems {
    fn one(problem: impl Display) -> Self {
        Self::all([problem])
    }

    fn all(problems: impl IntoIterator<Item: Display>) -> Self {
        Self(problems.into_iter().map(|p| p.to_string()).collect())
    }
}

/// A validated manifest: one RocketCluster, and the objects that accompany it.
pub(crate) struct ClusterManifest {
    /// The RocketCluster as JSON. When the manifest changes, the CEL transition rules use this
    /// value as the old object.
    pub(crate) resource: Value,
    pub(crate) cluster: ValidatedClusterSpec,
    /// The console's settings. Locally, the console runs inside `rocketctl up` rather than as a
    /// pod.
    pub(crate) console: Option<ValidatedConsoleSpec>,
    /// The topics, consumer groups and users that the manifest declares.
    pub(crate) metadata_objects: ManifestMetadata,
    /// The Secrets that the manifest declares.
    pub(crate) secrets: KubeSecretsByName,
    /// The problems that were found in the manifest's objects other than the RocketCluster. For
    /// example, an object may refer to a cluster or Secret that is not in the file. These problems
    /// are errors only for a local cluster, because on Kubernetes the missing cluster or Secret may
    /// already exist.
    object_problems: Vec<String>,
    /// Warnings about settings that have no effect or need attention, such as unknown config keys.
    pub(crate) warnings: Vec<String>,
}

impl ClusterManifest {
    /// Fails if a topic, consumer group or user cannot be applied, for example because it refers to
    /// a cluster that is not in the file. Skipping such an object would be unsafe. A skipped user
    /// would look undeclared, and a local cluster deletes the users that its manifest no longer
    /// declares.
    pub(crate) fn check_object_problems(&self, path: &Path) -> Result<()> {
        if self.object_problems.is_empty() {
            Ok(())
        } else {
            Err(validation_error(path, &self.object_problems))
        }
    }

    /// Whether a console of this cluster requires signing in.
    pub(crate) fn requires_sign_in(&self) -> bool {
        match &self.console {
            Some(console) => console.sign_in,
            None => {
                self.cluster.security.authentication == Some(SecurityEnforcementMode::Enforcing)
            }
        }
    }
}

/// Whether the path stands for standard input, as in `kubectl apply -f -`.
fn is_stdin(path: &Path) -> bool {
    path == Path::new("-")
}

/// Reads a file or standard input; errors begin with the file's name.
pub(crate) fn read(path: &Path) -> Result<String> {
    if is_stdin(path) {
        let mut text = String::new();
        std::io::stdin()
            .take(MAX_FILE)
            .read_to_string(&mut text)
            .context("cannot read standard input")?;
        return Ok(text);
    }

    let name = path.display();
    let size = std::fs::metadata(path)
        .with_context(|| format!("cannot read {name}"))?
        .len();
    if size > MAX_FILE {
        bail!("{name} is too large for a RocketCluster ({size} bytes)");
    }
    std::fs::read_to_string(path).with_context(|| format!("cannot read {name}"))
}

/// Validates the text of a file. `old` is the current RocketCluster, against which the transition
/// rules are checked.
pub(crate) fn check(path: &Path, text: &str, old: Option<&Value>) -> Result<ClusterManifest> {
    parse(text, old).map_err(|problems| validation_error(path, &problems.0))
}

/// The manifest that a local cluster has stored at `path`; `None` for a new cluster.
pub(crate) fn last_applied(path: &Path) -> Result<Option<ClusterManifest>> {
    if !path.exists() {
        return Ok(None);
    }
    read(path)
        .and_then(|text| check(path, &text, None))
        .map(Some)
        .context("the change cannot be checked until the cluster's last manifest is corrected")
}

fn validation_error(path: &Path, problems: &[String]) -> anyhow::Error {
    let lines: Vec<String> = problems
        .iter()
        .map(|p| format!("{}: {p}", path.display()))
        .collect();
    anyhow!("{}", lines.join("\n"))
}

/// Reports metadata values that must be strings, but were parsed as numbers or booleans because
/// they are not quoted.
fn non_string_metadata(metadata: &Value) -> Vec<String> {
    let fields = ["name", "namespace"].map(|field| (field.to_owned(), &metadata[field]));
    let entries = ["labels", "annotations"].into_iter().flat_map(|map| {
        metadata[map]
            .as_object()
            .into_iter()
            .flatten()
            .map(move |(key, value)| (format!("{map}.{key}"), value))
    });

    fields
        .into_iter()
        .chain(entries)
        .filter(|(_, value)| value.is_number() || value.is_boolean())
        .map(|(field, value)| {
            format!("metadata.{field}: expected text, found {value}: write it in quotes")
        })
        .collect()
}

/// Parses and validates a manifest, which holds one RocketCluster and the objects that accompany
/// it.
///
/// If the manifest changes an existing RocketCluster, `old` is that RocketCluster. The CRD's
/// transition rules then check that the change is allowed.
pub(crate) fn parse(text: &str, old: Option<&Value>) -> Result<ClusterManifest, ManifestProblems> {
    let (clusters, other_objects): (Vec<_>, Vec<_>) = parse_objects(text)
        .map_err(ManifestProblems::one)?
        .into_iter()
        .partition(|object| object["kind"] == "RocketCluster");

    // Check the objects as the API server would.
    let mut cluster_json = only_cluster(clusters)?;
    normalize_cluster(&mut cluster_json)?;
    validate_against_crd(&cluster_json, old)?;
    let (metadata_json, mut secrets) =
        read_other_objects(other_objects, &cluster_json["metadata"]["namespace"])?;

    let rocket_cluster: RocketCluster =
        api::from_value_strict(&cluster_json).map_err(ManifestProblems::one)?;

    // Read the topics, consumer groups and users. Collect their problems, such as a missing Secret,
    // instead of failing. These problems are errors only for a local cluster, because on Kubernetes
    // the missing object may already exist.
    let mut object_problems = Vec::new();
    let metadata_objects =
        ManifestMetadata::from_objects(&rocket_cluster, &metadata_json, &mut object_problems)?;
    metadata_objects.add_user_secrets(&mut secrets, &mut object_problems);

    // Check the cluster as the operator would. No image is pulled, so any valid image name will do.
    let defaults = OperatorDefaults {
        repository: "local".to_owned(),
        tag: "local".to_owned(),
        pull_policy: PullPolicy::IfNotPresent,
        ..OperatorDefaults::default()
    };
    let mut cluster =
        validate(&rocket_cluster, &defaults).map_err(|invalid| ManifestProblems::all(invalid.0))?;

    // Adapt the spec to running locally. The console is taken out of the spec, because it runs
    // inside `rocketctl up` instead of as a pod.
    let mut warnings = Vec::from_iter(cluster.security.warning().map(str::to_owned));
    remove_kubernetes_settings(&mut cluster, &mut warnings);
    let console = take_console(&mut cluster, &mut warnings);

    // Check the config keys as the servers would.
    check_broker_config(&cluster, &mut warnings)?;
    check_name_server_config(&cluster, &mut warnings)?;

    // Warn if the manifest has users although authentication is off.
    if cluster.security.authentication.is_none()
        && let Some(user) = metadata_objects.user_names_by_secret().into_values().next()
    {
        let reason = "the RocketCluster needs spec.security.authentication";
        warnings.push(format!("the user {user} is not created: {reason}"));
    }

    Ok(ClusterManifest {
        object_problems,
        metadata_objects,
        secrets,
        resource: cluster_json,
        cluster,
        console,
        warnings,
    })
}

/// Takes the console out of the spec, and warns if it has an Ingress, which has no local effect.
fn take_console(
    cluster: &mut ValidatedClusterSpec,
    warnings: &mut Vec<String>,
) -> Option<ValidatedConsoleSpec> {
    let console = cluster.console.take()?;
    if console.ingress.is_some() {
        let reason = "browsers on this computer connect to the console directly";
        warnings.push(format!("spec.console.ingress has no effect here: {reason}"));
    }
    Some(console)
}

/// Returns the manifest's RocketCluster, or fails unless there is exactly one.
fn only_cluster(mut clusters: Vec<Value>) -> Result<Value, ManifestProblems> {
    if clusters.len() > 1 {
        return Err(ManifestProblems::one(
            "there is more than one RocketCluster; `rocketctl up` starts one at a time",
        ));
    }
    clusters
        .pop()
        .ok_or_else(|| ManifestProblems::one("it contains no RocketCluster (kind: RocketCluster)"))
}

/// Checks the `apiVersion` and metadata of a RocketCluster, removes its null fields, and fills in
/// the default namespace.
fn normalize_cluster(resource: &mut Value) -> Result<(), ManifestProblems> {
    let api_version = format!("{}/{}", api::GROUP, api::VERSION);
    if resource["apiVersion"] != api_version.as_str() {
        return Err(ManifestProblems::one(format!(
            "apiVersion: expected {api_version}, found {}",
            resource["apiVersion"]
        )));
    }

    strip_nulls(resource);
    if resource["metadata"]["name"].is_null() {
        return Err(ManifestProblems::one("metadata.name: missing"));
    }
    let problems = non_string_metadata(&resource["metadata"]);
    if !problems.is_empty() {
        return Err(ManifestProblems(problems));
    }

    if resource["metadata"]["namespace"].is_null() {
        resource["metadata"]["namespace"] = DEFAULT_NAMESPACE.into();
    }
    Ok(())
}

/// Validates the objects that accompany the RocketCluster in a manifest. Returns the metadata
/// objects (topics, consumer groups and users) and the Secrets. Objects of other kinds are ignored.
///
/// A topic, consumer group or user without a namespace gets `cluster_namespace`.
fn read_other_objects(
    objects: Vec<Value>,
    cluster_namespace: &Value,
) -> Result<(Vec<Value>, KubeSecretsByName), ManifestProblems> {
    let mut metadata_resources = Vec::new();
    let mut secrets = KubeSecretsByName::new();

    for mut object in objects {
        let kind = object["kind"].as_str().unwrap_or_default().to_owned();
        if kind == "Secret" {
            add_secret(&mut secrets, object, cluster_namespace)?;
        } else if METADATA_KINDS.contains(&kind.as_str()) {
            prepare_metadata_resource(&mut object, &kind, cluster_namespace)?;
            metadata_resources.push(object);
        }
    }

    Ok((metadata_resources, secrets))
}

/// Parses a Secret, and adds it to `secrets`.
fn add_secret(
    secrets: &mut KubeSecretsByName,
    object: Value,
    cluster_namespace: &Value,
) -> Result<(), ManifestProblems> {
    // A Secret outside the cluster's namespace belongs to a tenant of the cluster. Prefix the
    // Secret's name with its namespace, so that it cannot collide with the cluster's own Secrets.
    let tenant_namespace = object["metadata"]["namespace"]
        .as_str()
        .filter(|namespace| cluster_namespace != namespace)
        .map(str::to_owned);
    let (mut name, data) = secrets::parse_secret(object)
        .map_err(|problem| ManifestProblems::one(format!("Secret: {problem}")))?;
    if let Some(tenant_namespace) = tenant_namespace {
        name = metadata::tenant_secret(&tenant_namespace, &name);
    }
    secrets.insert(name, data);
    Ok(())
}

/// Validates a topic, consumer group or user, and gives it `cluster_namespace` if it has no
/// namespace.
fn prepare_metadata_resource(
    object: &mut Value,
    kind: &str,
    cluster_namespace: &Value,
) -> Result<(), ManifestProblems> {
    strip_nulls(object);
    let name = object["metadata"]["name"].as_str().unwrap_or_default();
    let kind_and_name = format!("{kind} {name}");
    let old_object = None;
    validate_against_crd(object, old_object).map_err(|problems| {
        ManifestProblems::all(problems.0.iter().map(|p| format!("{kind_and_name}: {p}")))
    })?;

    if let Some(metadata) = object["metadata"].as_object_mut() {
        metadata
            .entry("namespace")
            .or_insert_with(|| cluster_namespace.clone());
    }
    Ok(())
}

/// Removes the settings that work only on Kubernetes. Adds a warning for each removed setting that
/// the user wrote. Also warns about S3 buckets, because a local cluster uses directories in their
/// place.
fn remove_kubernetes_settings(cluster: &mut ValidatedClusterSpec, warnings: &mut Vec<String>) {
    // A manifest that was saved from `kubectl get` has a UID. Remove it, because a UID would make
    // the planner expect volume claims.
    cluster.uid = None;

    if !cluster.listeners.is_empty() {
        cluster.listeners.clear();
        let reason = "clients on this computer connect to the brokers directly";
        warnings.push(format!("spec.listeners has no effect here: {reason}"));
    }

    if !cluster.broker.scale_in.lost_broker_groups.is_empty() {
        cluster.broker.scale_in.lost_broker_groups.clear();
        let reason = "a local broker group can only be removed while its master is running";
        warnings.push(format!(
            "spec.broker.scaleIn.lostBrokerGroups has no effect here: {reason}"
        ));
    }

    if cluster.broker.backup.is_some() || cluster.broker.restore.is_some() {
        warnings.push(format!(
            "S3 is not used here: s3://BUCKET is mapped to {}/BUCKET in the data directory",
            crate::state::BUCKETS
        ));
    }
}

/// Parses YAML text into Kubernetes objects: one for each document, or for each item of a `List`.
pub(crate) fn parse_objects(text: &str) -> Result<Vec<Value>, YamlError> {
    let documents = yaml::documents(text)?.into_iter();
    Ok(documents.flat_map(items).collect())
}

/// Unpacks a `List`, as written by `kubectl get -o yaml`, into its items. Any other document is
/// returned as the only item.
fn items(mut document: Value) -> Vec<Value> {
    match document["items"].take() {
        Value::Array(items) if document["kind"] == "List" => items,
        Value::Null => vec![document],
        other => {
            document["items"] = other;
            vec![document]
        }
    }
}

/// Removes null fields, which templates often produce. The API server does the same, because no
/// field of the CRD is nullable.
fn strip_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(strip_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(strip_nulls),
        _ => {}
    }
}

/// Checks `spec.broker.config` with the broker's own parser, so that a wrong value is reported
/// before anything starts. An unknown key only adds a warning.
fn check_broker_config(
    cluster: &ValidatedClusterSpec,
    warnings: &mut Vec<String>,
) -> Result<(), ManifestProblems> {
    use config::broker::{BrokerConfig, ConfigError, ConfigValueOrigin, KEYS, SetConfigKeyOutcome};
    const PATH: &str = "spec.broker.config";

    let mut config = BrokerConfig::default();
    let origin = || ConfigValueOrigin::Flag(PATH);
    for (key, value) in &cluster.broker.config {
        match config.set(origin(), key, value) {
            Ok(SetConfigKeyOutcome::Unknown) => {
                warnings.push(unknown_key(PATH, key, KEYS.iter().map(|k| k.name)))
            }
            Ok(_) => {}
            Err(ConfigError::Value { expected, .. }) => {
                return Err(ManifestProblems::one(format!(
                    "{PATH}.{key}: expected {expected}, found {value}"
                )));
            }
            Err(e) => return Err(ManifestProblems::one(format!("{PATH}: {e}"))),
        }
    }

    // Check that the keys are valid in combination, as a starting broker does. Set `brokerIP1` to a
    // placeholder first. Without that key, `BrokerSettings::new` would do a DNS lookup.
    config
        .set(origin(), "brokerIP1", "127.0.0.1")
        .and_then(|_| BrokerSettings::new(config))
        .map(drop)
        .map_err(|e| ManifestProblems::one(format!("{PATH}: {e}")))
}

/// Checks `spec.nameServer.config` with the name server's own parser. An unknown key only adds a
/// warning.
fn check_name_server_config(
    cluster: &ValidatedClusterSpec,
    warnings: &mut Vec<String>,
) -> Result<(), ManifestProblems> {
    const PATH: &str = "spec.nameServer.config";
    let mut config = namesrv::NamesrvConfig::default();
    for (key, value) in &cluster.name_server.config {
        // `set` returns whether the name server knows the key.
        match config.set(key, value) {
            Ok(true) => {}
            Ok(false) if config::namesrv::IGNORED_KEYS.contains(&key.as_str()) => {}
            Ok(false) => warnings.push(unknown_key(
                PATH,
                key,
                config::namesrv::KEYS.iter().map(|key| key.name),
            )),
            Err(e) => return Err(ManifestProblems::one(format!("{PATH}.{e}"))),
        }
    }
    Ok(())
}

fn unknown_key<'a>(path: &str, key: &str, valid_keys: impl Iterator<Item = &'a str>) -> String {
    let suggestion = config::properties::suggest_key(key, valid_keys);
    let hint = suggestion
        .map(|n| format!("; did you mean {n}?"))
        .unwrap_or_default();
    format!("{path}: unknown key {key} is ignored{hint}")
}

/// Validates an object against the schema and the CEL rules of its CRD.
fn validate_against_crd(object: &Value, old: Option<&Value>) -> Result<(), ManifestProblems> {
    let kind = object["kind"].as_str().unwrap_or_default();
    let schema = schema(kind).ok_or_else(|| {
        ManifestProblems::one(format!("the built-in definition of {kind} cannot be read"))
    })?;

    let mut problems = Vec::new();
    check_shape(schema, object, "", &mut problems);
    if !problems.is_empty() {
        return Err(ManifestProblems(problems));
    }

    let checked = kube_cel::Validator::new().validate(schema, object, old);
    checked.map_err(|errors| {
        ManifestProblems::all(errors.iter().map(|e| prefixed(&e.field_path, &e.message)))
    })
}

/// The schema of a kind, as `crdgen` has written it.
fn schema(kind: &str) -> Option<&'static Value> {
    static SCHEMAS: LazyLock<Option<Value>> =
        LazyLock::new(|| include_str!("schemas.json").parse().ok());
    SCHEMAS.as_ref()?.get(kind)
}

fn prefixed(path: &str, message: &str) -> String {
    let path = path.trim_start_matches('.');
    if path.is_empty() {
        message.to_owned()
    } else {
        format!("{path}: {message}")
    }
}

/// Validates `value` against the schema features that our CRDs use: types, enums, bounds, patterns,
/// and unknown or missing fields. `path` is the position of `value` in its object.
fn check_shape(schema: &Value, value: &Value, path: &str, problems: &mut Vec<String>) {
    if value.is_null() {
        return;
    }

    // If the value has the wrong type or is not in the enum, report only that problem. Further
    // checks would only add noise.
    if let Some(problem) = type_problem(schema, value).or_else(|| enum_problem(schema, value)) {
        problems.push(prefixed(path, &problem));
        return;
    }

    check_bounds(schema, value, path, problems);
    check_string(schema, value, path, problems);
    if let Some(fields) = value.as_object() {
        check_fields(schema, fields, path, problems);
    }
    for (index, item) in value.as_array().into_iter().flatten().enumerate() {
        let item_path = format!("{path}[{index}]");
        check_shape(&schema["items"], item, &item_path, problems);
    }
}

/// Describes the mismatch if `value` does not have the schema's type.
fn type_problem(schema: &Value, value: &Value) -> Option<String> {
    let expected = schema["type"].as_str()?;
    let (has_type, article) = match expected {
        "object" => (value.is_object(), "an"),
        "array" => (value.is_array(), "an"),
        "integer" => (value.is_i64() || value.is_u64(), "an"),
        "string" => (value.is_string(), "a"),
        "number" => (value.is_number(), "a"),
        "boolean" => (value.is_boolean(), "a"),
        _ => return None,
    };
    if has_type {
        return None;
    }

    Some(
        match schema["pattern"].as_str().and_then(patterns::meaning) {
            Some(meaning) => format!("expected a string with {meaning}, found {value}"),
            None => format!("expected {article} {expected}, found {value}"),
        },
    )
}

/// Lists the allowed values if the schema is an enum that does not include `value`.
fn enum_problem(schema: &Value, value: &Value) -> Option<String> {
    let allowed = schema["enum"].as_array()?;
    if allowed.contains(value) {
        return None;
    }

    let names: Vec<String> = allowed
        .iter()
        .map(|a| a.as_str().map_or_else(|| a.to_string(), str::to_owned))
        .collect();
    Some(format!(
        "expected one of {}, found {value}",
        names.join(", ")
    ))
}

/// Checks the minimum and maximum, if `value` is a number.
fn check_bounds(schema: &Value, value: &Value, path: &str, problems: &mut Vec<String>) {
    let Some(number) = value.as_f64() else {
        return;
    };
    let mut report = |problem: String| problems.push(prefixed(path, &problem));

    if let Some(min) = schema["minimum"].as_f64()
        && number < min
    {
        report(format!("must be at least {min}, found {value}"));
    }
    if let Some(max) = schema["maximum"].as_f64()
        && number > max
    {
        report(format!("must be at most {max}, found {value}"));
    }
}

/// Checks the length and pattern, if `value` is a string.
fn check_string(schema: &Value, value: &Value, path: &str, problems: &mut Vec<String>) {
    let Some(text) = value.as_str() else {
        return;
    };
    let mut report = |problem: String| problems.push(prefixed(path, &problem));

    let length = text.chars().count() as u64;
    if schema["minLength"].as_u64().is_some_and(|min| length < min) {
        report("must not be empty".to_owned());
    }
    if let Some(max) = schema["maxLength"].as_u64()
        && length > max
    {
        report(format!("may have at most {max} characters"));
    }

    if let Some(pattern) = schema["pattern"].as_str() {
        match regex::Regex::new(pattern) {
            Ok(regex) if regex.is_match(text) => {}
            Ok(_) => {
                let meaning = patterns::meaning(pattern).unwrap_or(pattern);
                report(format!("expected {meaning}, found {value}"));
            }
            Err(error) => report(format!("the built-in pattern cannot be read: {error}")),
        }
    }
}

/// Checks the `fields` of a JSON object against its `schema`, and adds what is wrong to `problems`:
/// missing fields, unknown fields, and invalid values of known fields.
///
/// `path` is the dotted path of the object, such as `spec.broker`. It is empty for the top-level
/// object.
fn check_fields(
    schema: &Value,
    fields: &Map<String, Value>,
    path: &str,
    problems: &mut Vec<String>,
) {
    let required_fields = schema["required"].as_array().into_iter().flatten();
    for name in required_fields.filter_map(Value::as_str) {
        if fields.get(name).is_none_or(Value::is_null) {
            problems.push(prefixed(path, &format!("{name} is missing")));
        }
    }

    let properties = schema["properties"].as_object();
    let allows_unknown_fields =
        properties.is_none() || schema["x-kubernetes-preserve-unknown-fields"] == true;
    for (name, field) in fields {
        // Every Kubernetes object has these top-level fields, and the schema of a kind does not
        // describe them.
        if path.is_empty() && matches!(name.as_str(), "apiVersion" | "kind" | "metadata" | "status")
        {
            continue;
        }

        let field_path = if path.is_empty() {
            name.clone()
        } else {
            format!("{path}.{name}")
        };

        // The schema describes a named field in `properties`. If the object is a map,
        // `additionalProperties` describes all its values instead.
        if let Some(field_schema) = properties.and_then(|properties| properties.get(name)) {
            check_shape(field_schema, field, &field_path, problems);
        } else if schema["additionalProperties"].is_object() {
            check_shape(
                &schema["additionalProperties"],
                field,
                &field_path,
                problems,
            );
        } else if !allows_unknown_fields {
            let hint = unknown_field_hint(name, &field_path, properties);
            problems.push(prefixed(path, &format!("unknown field {name}{hint}")));
        }
    }
}

/// Suggests what to write instead of an unknown field. The result is empty or begins with `; `.
fn unknown_field_hint(
    name: &str,
    field_path: &str,
    properties: Option<&Map<String, Value>>,
) -> String {
    if let Some((_, replacement)) = REPLACED_FIELDS.iter().find(|(old, _)| *old == field_path) {
        return format!("; use {replacement}");
    }

    let valid_names = properties
        .into_iter()
        .flat_map(|p| p.keys().map(String::as_str));
    config::properties::suggest_key(name, valid_names)
        .map(|suggestion| format!("; did you mean {suggestion}?"))
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use operator_core::build::build;

    use super::*;

    fn cluster(spec: &str) -> String {
        format!(
            "apiVersion: rocketcluster.io/v1beta1\nkind: RocketCluster\nmetadata: {{name: demo}}\nspec: {spec}\n"
        )
    }

    fn problem(text: &str) -> String {
        parse(text, None).map_or_else(|problems| problems.0.join(" | "), |_| "none".to_owned())
    }

    #[test]
    fn a_small_cluster_gets_its_objects() {
        let manifest = parse(&cluster("{mode: single-master}"), None).unwrap();
        assert_eq!(
            (
                manifest.cluster.name.as_str(),
                manifest.cluster.namespace.as_str()
            ),
            ("demo", "default")
        );
        assert_eq!(build(&manifest.cluster).stateful_sets.len(), 2);
        assert!(
            build(&manifest.cluster)
                .config_of("demo-broker-0-0")
                .is_some()
        );
    }

    #[test]
    fn a_local_console_does_not_run_as_a_pod() {
        let text = cluster("{mode: single-master, console: {allowChanges: true, ingress: {}}}");
        let manifest = parse(&text, None).unwrap();
        assert!(manifest.console.unwrap().allow_changes);
        assert!(build(&manifest.cluster).deployments.is_empty());
        assert!(manifest.warnings[0].starts_with("spec.console.ingress has no effect here"));
    }

    #[test]
    fn every_validation_error_names_its_field() {
        assert!(problem("kind: Pod").contains("it contains no RocketCluster"));
        let unquoted = cluster("{mode: single-master}").replace(
            "{name: demo}",
            "{name: 1, labels: {v: 2}, annotations: {b: true, c: d}}",
        );
        assert_eq!(
            problem(&unquoted),
            "metadata.name: expected text, found 1: write it in quotes | \
             metadata.labels.v: expected text, found 2: write it in quotes | \
             metadata.annotations.b: expected text, found true: write it in quotes"
        );
        assert!(problem("a: [1").contains("line 1"), "{}", problem("a: [1"));

        let version = problem(&cluster("{mode: single-master}").replace("v1beta1", "v9"));
        assert!(
            version.contains("apiVersion: expected rocketcluster.io/v1beta1"),
            "{version}"
        );

        let mode = problem(&cluster("{mode: single}"));
        assert!(
            mode.starts_with("spec.mode: expected one of single-master"),
            "{mode}"
        );
        assert_eq!(problem(&cluster("{}")), "spec: mode is missing");

        let unknown = problem(&cluster("{mode: single-master, nameserver: {replicas: 1}}"));
        assert_eq!(
            unknown,
            "spec: unknown field nameserver; did you mean nameServer?"
        );

        let kind = problem(&cluster("{mode: single-master, broker: {groups: many}}"));
        assert_eq!(
            kind,
            "spec.broker.groups: expected an integer, found \"many\""
        );

        let rule = problem(&cluster("{mode: single-master, broker: {groups: 2}}"));
        assert!(
            rule.contains("single-master has one broker group"),
            "{rule}"
        );

        let owned = problem(&cluster(
            "{mode: single-master, broker: {config: {brokerName: x}}}",
        ));
        assert!(owned.contains("spec.broker.config.brokerName"), "{owned}");
    }

    #[test]
    fn validation_errors_say_what_is_expected() {
        for (fields, expected) in [
            (
                "broker: {storage: {size: 10GB}}",
                r#"spec.broker.storage.size: expected a size such as 512Mi, 10Gi or 10G, found "10GB""#,
            ),
            (
                "broker: {backup: {to: 's3://a', every: 1h30m}}",
                r#"spec.broker.backup.every: expected a whole number with the unit s, m, h or d, such as 90s or 7d, found "1h30m""#,
            ),
            (
                "access: {type: NodePort}",
                "spec: unknown field access; use spec.listeners",
            ),
        ] {
            let found = problem(&cluster(&format!("{{mode: single-master, {fields}}}")));
            assert!(found.contains(expected), "{found}");
        }

        let joined = problem(&(cluster("{mode: single-master}") + "kind: RocketTopic\n"));
        assert_eq!(
            joined,
            "line 5: duplicate key kind: a line with --- must separate two objects"
        );
    }

    #[test]
    fn an_error_inside_a_kubernetes_type_names_its_field() {
        let sidecar = |fields: &str| {
            problem(&cluster(&format!(
                "{{mode: dledger, broker: {{pod: {{sidecars: [{{name: a, {fields}}}]}}}}}}"
            )))
        };
        assert_eq!(
            sidecar("imag: b"),
            "spec.broker.pod.sidecars[0]: unknown field imag; did you mean image?"
        );
        assert_eq!(
            sidecar("securityContext: {runAsUsr: 1}"),
            "spec.broker.pod.sidecars[0].securityContext.runAsUsr: unknown field"
        );
    }

    #[test]
    fn schema_and_parser_accept_the_same_durations() {
        let pointer = "/properties/spec/properties/broker/properties/backup/properties/every";
        let schema = schema("RocketCluster").unwrap().pointer(pointer).unwrap();
        let numbers = [
            "",
            "0",
            "00",
            "07",
            "7",
            "+7",
            "-1",
            "1.5",
            "1e3",
            " 7",
            "7 ",
            "٧",
            "1h3",
            "P1",
            "9999999",
            "10000000",
            "4294967296",
        ];

        let mut accepted = 0;
        for number in numbers {
            for unit in ["", "s", "m", "h", "d", "w", "ms", "M", "S", "d\n"] {
                let text = format!("{number}{unit}");
                let mut problems = Vec::new();
                check_shape(schema, &text.as_str().into(), "", &mut problems);
                let parsed = text.parse::<api::DurationSpec>();
                assert_eq!(problems.is_empty(), parsed.is_ok(), "{text:?}");
                accepted += usize::from(parsed.is_ok());
            }
        }

        assert_eq!(accepted, 12);
    }

    #[test]
    fn topics_of_the_same_file_are_checked_too() {
        let with = |topic: &str| {
            format!(
                "{}---\napiVersion: rocketcluster.io/v1beta1\nkind: RocketTopic\nmetadata: {{name: orders}}\nspec: {topic}\n",
                cluster("{mode: single-master}")
            )
        };
        let none = parse(&with("{clusterRef: {name: other}}"), None).unwrap();
        assert_eq!(none.metadata_objects, ManifestMetadata::default());
        assert_eq!(
            none.check_object_problems(Path::new("a.yaml"))
                .unwrap_err()
                .to_string(),
            "a.yaml: RocketTopic orders: spec.clusterRef: there is no RocketCluster other in this file, only demo"
        );

        let one = parse(&with("{clusterRef: {name: demo}, queues: 4}"), None).unwrap();
        assert_ne!(one.metadata_objects, ManifestMetadata::default());
        assert_eq!(
            problem(&with("{clusterRef: {name: demo}, queues: 0}")),
            "RocketTopic orders: spec.queues: must be at least 1, found 0"
        );

        let rule = problem(&with("{clusterRef: {name: demo}, topic: TBW102}"));
        assert!(
            rule.starts_with("RocketTopic orders: ") && rule.contains("brokers use themselves"),
            "{rule}"
        );
    }

    #[test]
    fn a_password_comes_from_a_secret_of_the_same_file() {
        let user = format!(
            "{}---\n{{apiVersion: rocketcluster.io/v1beta1, kind: RocketUser, metadata: {{name: app}}, spec: {{clusterRef: {{name: demo}}, passwordSecretRef: {{name: vault}}}}}}\n",
            cluster("{mode: single-master, security: {authentication: {}}}")
        );
        let missing = parse(&user, None).unwrap().object_problems;
        assert!(missing[0].ends_with("it must be in the same file"));
        let secret = "{kind: Secret, metadata: {name: vault}, stringData: {password: mine}}";
        let manifest = parse(&format!("{user}---\n{secret}\n"), None).unwrap();
        assert_eq!(manifest.secrets["app-rocketmq-user"]["password"], "mine");
        let same = user.replace("vault", "app-rocketmq-user");
        assert!(problem(&same).contains("the Secret that the operator writes"));
    }

    #[test]
    fn tenants_of_the_same_file_have_the_same_limits() {
        let page = include_str!("../../../docs/tenants.md");
        let example = page.split("```").nth(1).unwrap().trim_start_matches("yaml");
        let manifest = parse(example, None).unwrap();
        assert_eq!(manifest.object_problems, [""; 0]);
        let users = manifest.metadata_objects.user_names_by_secret();
        assert_eq!(users["billing_billing-app-rocketmq-user"], "billing-app");

        for (from, to, sentence) in [
            ("[billing-*]", "[orders]", "Topic:orders"),
            (
                "- namespace: billing",
                "- namespace: other",
                "not in spec.tenants",
            ),
            ("topics: 50", "topics: 0", "0 topics"),
        ] {
            let problems = parse(&example.replace(from, to), None)
                .unwrap()
                .object_problems;
            assert!(problems[0].contains(sentence), "{problems:?}");
        }
    }

    #[test]
    fn users_of_the_same_file_are_checked_too() {
        let with = |name: &str, spec: &str| {
            format!(
                "{}---\napiVersion: rocketcluster.io/v1beta1\nkind: RocketUser\nmetadata: {{name: {name}}}\nspec: {{clusterRef: {{name: demo}}}}\n",
                cluster(spec)
            )
        };
        let secured = "{mode: single-master, security: {authentication: {}}}";
        let manifest = parse(&with("billing", secured), None).unwrap();
        assert_eq!(
            manifest.metadata_objects.user_names_by_secret()["billing-rocketmq-user"],
            "billing"
        );
        assert!(manifest.requires_sign_in());
        assert!(manifest.warnings[0].ends_with("add spec.security.tls"));

        let with_tls = "{mode: single-master, security: {authentication: {}, tls: {}}}";
        assert!(
            parse(&with("billing", with_tls), None)
                .unwrap()
                .warnings
                .is_empty()
        );

        let open = parse(&with("billing", "{mode: single-master}"), None).unwrap();
        assert!(open.warnings[0].starts_with("the user billing is not created"));
        for own in ["admin", "rocketcluster", "rocketcluster-2"] {
            let problem = problem(&with(own, secured));
            assert!(
                problem.contains("reserved for the RocketCluster itself"),
                "{own}: {problem}"
            );
        }

        assert_eq!(problem(&with("rocketclusters", secured)), "none");
    }

    #[test]
    fn server_config_is_validated_before_the_start() {
        let wrong = problem(&cluster(
            "{mode: single-master, broker: {config: {messageDelayLevel: soon}}}",
        ));
        assert!(
            wrong.starts_with("spec.broker.config") && wrong.contains("messageDelayLevel"),
            "{wrong}"
        );

        let wrong = problem(&cluster(
            "{mode: single-master, nameServer: {config: {orderMessageEnable: perhaps}}}",
        ));
        assert_eq!(
            wrong,
            "spec.nameServer.config.orderMessageEnable: expected true or false, found `perhaps`"
        );

        let odd = parse(
            &cluster("{mode: single-master, broker: {config: {fileReservedTme: 3}}}"),
            None,
        )
        .unwrap();
        assert_eq!(
            odd.warnings,
            vec![
                "spec.broker.config: unknown key fileReservedTme is ignored; did you mean fileReservedTime?"
            ]
        );
    }

    #[test]
    fn numbers_are_what_kubectl_sends() {
        for (written, text) in [
            ("04", "4"),
            ("0o17", "15"),
            ("0x1F", "31"),
            ("1_000", "1000"),
            ("1e3", "1000"),
            ("4.0", "4"),
            ("1e15", "1000000000000000"),
            ("1e21", "1000000000000000000000"),
            ("0.75", "0.75"),
            ("\"04\"", "04"),
            ("yes", "true"),
        ] {
            let file = cluster(&format!(
                "{{mode: single-master, broker: {{config: {{x: {written}}}}}}}"
            ));
            let manifest = parse(&file, None).unwrap();
            assert_eq!(manifest.cluster.broker.config["x"], text, "{written}");
        }

        let hour = "{mode: single-master, broker: {groups: 1.0, config: {deleteWhen: 04}}}";
        assert_eq!(problem(&cluster(hour)), "none");
        let limits = "{mode: single-master, broker: {resources: {limits: {cpu: 0.5, memory: 1Gi}, requests: {cpu: 1, memory: 1073741824}}}}";
        let manifest = parse(&cluster(limits), None).unwrap();
        let resources = serde_json::to_value(&manifest.cluster.broker.resources).unwrap();
        assert_eq!(
            resources,
            serde_json::json!({"limits": {"cpu": "0.5", "memory": "1Gi"}, "requests": {"cpu": "1", "memory": "1073741824"}})
        );

        let list = format!(
            "kind: List\nitems:\n- {}",
            cluster("{mode: single-master}")
                .trim()
                .replace('\n', "\n  ")
        );
        assert_eq!(problem(&list), "none");
    }

    /// Builds a spec in which every optional field is `null`. The exceptions are the fields listed
    /// in `with_fields`: each of them is an object whose own fields are all `null`.
    fn empty(schema: &Value, with_fields: &[&str]) -> Value {
        let required = schema["required"].as_array().cloned().unwrap_or_default();
        schema["properties"]
            .as_object()
            .into_iter()
            .flatten()
            .filter(|(name, _)| !required.contains(&name.as_str().into()))
            .map(|(name, field)| {
                let inner = if with_fields.contains(&name.as_str()) {
                    empty(field, with_fields)
                } else {
                    Value::Null
                };
                (name.clone(), inner)
            })
            .collect()
    }

    #[test]
    fn a_null_field_is_treated_as_absent() {
        let schema = schema("RocketCluster").unwrap();
        for (mode, with_fields) in [
            ("single-master", &[][..]),
            ("multi-master", &["broker", "nameServer"]),
            ("2m-2s-async", &["broker", "nameServer", "pod", "image"]),
            ("dledger", &["broker", "nameServer", "pod"]),
        ] {
            let unset = parse(&cluster(&format!("{{mode: {mode}}}")), None).unwrap();
            let mut spec = empty(&schema["properties"]["spec"], with_fields);
            assert!(spec.as_object().unwrap().len() >= 5, "{spec}");
            spec["mode"] = mode.into();
            let read = parse(&cluster(&spec.to_string()), Some(&unset.resource)).unwrap();
            assert!(build(&read.cluster) == build(&unset.cluster), "{spec}");
        }
        let key = "{mode: single-master, broker: {config: {deleteWhen: }, pod: {labels: {a: ~}}}}";
        let read = parse(&cluster(key), None).unwrap();
        assert!(read.cluster.broker.config.is_empty());
    }

    #[test]
    fn rules_about_changes_apply_between_two_files() {
        let old = parse(&cluster("{mode: multi-master}"), None)
            .unwrap()
            .resource;
        let other = parse(&cluster("{mode: dledger}"), Some(&old))
            .err()
            .unwrap();
        assert!(other.0.join("").contains("dledger"), "{other:?}");

        let fewer = "{mode: multi-master, broker: {groups: 1}}";
        assert!(parse(&cluster(fewer), Some(&old)).is_ok());
        let failover = |name_server: &str| {
            cluster(&format!(
                "{{mode: 2m-2s-sync, nameServer: {name_server}, broker: {{failover: {{}}}}}}"
            ))
        };
        let three = parse(&failover("{}"), Some(&old)).unwrap().resource;
        assert!(parse(&failover("{replicas: 3}"), Some(&three)).is_ok());

        let five = parse(&failover("{replicas: 5}"), Some(&three))
            .err()
            .unwrap();
        assert!(five.0.join("").contains("cannot be changed"), "{five:?}");
    }

    #[test]
    fn a_damaged_last_manifest_is_not_a_new_cluster() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("cluster.yaml");
        assert!(last_applied(&path).unwrap().is_none());
        std::fs::write(&path, cluster("{mode: dledger}")).unwrap();
        assert!(last_applied(&path).unwrap().is_some());
        std::fs::write(&path, cluster("{mode: dledger")).unwrap();
        assert!(last_applied(&path).is_err());
    }
}
