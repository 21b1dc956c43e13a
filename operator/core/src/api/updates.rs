//! Settings that control when a cluster adopts the changes that come with a new operator version.

// The `KubeSchema` derive copies each struct into a function, where `pub` is unreachable.
#![expect(unreachable_pub)]

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::duration::{DurationRange, DurationSpec};

/// Settings that control when a cluster adopts the changes of a new operator version.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct ClusterUpdatesSpec {
    /// Sets how an update starts. With Automatic (the default), the operator updates one cluster at
    /// a time, ordered by namespace and name. With Manual, the cluster is updated only when you set
    /// its annotation `rocketcluster.io/update-to` to the new version.
    #[serde(default)]
    pub policy: UpdatePolicy,
    /// The time windows in which an automatic update may start. An update that has started
    /// continues after the window ends. Default: at any time.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16))]
    pub maintenance_windows: Vec<MaintenanceWindow>,
    /// If true, the operator rolls out a new image without first pulling and running it in a test
    /// pod. Use this if, for example, a resource quota leaves no room for the test pod. The setting
    /// also applies to changes of `spec.image`.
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

/// A time window in which updates may start. An update that has started continues after the window
/// ends.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[x_kube(validation = MaintenanceWindow::DURATION.rule("duration"))]
#[serde(rename_all = "camelCase")]
pub struct MaintenanceWindow {
    /// The days on which the window starts. Default: every day.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 7))]
    pub days: Vec<DayOfWeek>,
    /// The time of day at which the window starts, such as 02:30.
    #[schemars(length(max = 5), regex(pattern = r"^([01][0-9]|2[0-3]):[0-5][0-9]$"))]
    pub start: String,
    /// The length of the window, from 1h to 24h.
    pub duration: DurationSpec,
    /// The time zone of the start time, such as Europe/Berlin. Default: UTC.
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
