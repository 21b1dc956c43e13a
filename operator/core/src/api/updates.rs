//! When a cluster takes over what a new version of the operator changes.

// KubeSchema derives the schema from a copy of each struct inside a function.
#![expect(unreachable_pub)]

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::duration::{DurationRange, DurationSpec};

/// When a cluster takes over what a new version of the operator changes.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct ClusterUpdatesSpec {
    /// Automatic (the default): one cluster after the other, in the order of namespace and name.
    /// Manual: only when the annotation rocketcluster.io/update-to has the version.
    #[serde(default)]
    pub policy: UpdatePolicy,
    /// Automatic updates begin only in these windows. Default: at any time.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16))]
    pub maintenance_windows: Vec<MaintenanceWindow>,
    /// With true, servers get a new image without the pod that first pulls and runs it, for example
    /// because a quota leaves no room for that pod. This also applies to changes of spec.image.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub skip_image_check: bool,
}

/// Who decides when a cluster is updated.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum UpdatePolicy {
    #[default]
    Automatic,
    Manual,
}

/// A time in which updates may begin. An update that has begun is finished even if the window ends.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[x_kube(validation = MaintenanceWindow::DURATION.rule("duration"))]
#[serde(rename_all = "camelCase")]
pub struct MaintenanceWindow {
    /// Days on which the window begins. Default: every day.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 7))]
    pub days: Vec<DayOfWeek>,
    /// Time of day at which it begins, such as 02:30.
    #[schemars(length(max = 5), regex(pattern = r"^([01][0-9]|2[0-3]):[0-5][0-9]$"))]
    pub start: String,
    /// Its length, from 1h to 24h.
    pub duration: DurationSpec,
    /// Time zone, such as Europe/Berlin. Default: UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 64))]
    pub time_zone: Option<String>,
}

impl MaintenanceWindow {
    pub(crate) const DURATION: DurationRange = DurationRange {
        min: DurationSpec::from_hours(1),
        max: Some(DurationSpec::from_hours(24)),
    };
}

/// A day of the week.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum DayOfWeek {
    Mon,
    Tue,
    Wed,
    Thu,
    Fri,
    Sat,
    Sun,
}
