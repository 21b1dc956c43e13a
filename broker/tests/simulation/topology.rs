//! The servers of a simulated cluster, and their configuration. Elections use the default timeouts.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use broker::{BrokerConfig, BrokerSettings};
use config::key::RedactedString;
use fastrand::Rng;
use namesrv::NamesrvConfig;

use crate::demanding::limits;

pub(crate) const BROKER_PORT: u16 = 10911;
pub(crate) const GRPC_PORT: u16 = 8081;
pub(crate) const NAME_SERVER_PORT: u16 = 9876;
const CONTROLLER_PORT: u16 = 9878;
pub(crate) const RAFT_PORT: u16 = 40911;

pub(crate) const USER: &str = "application";
pub(crate) const PASSWORD: &str = "secret-1";
const BROKER_ACCOUNT: &str = r#"{"accessKey":"broker","secretKey":"secret-of-the-brokers"}"#;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Masters without slaves: the mode `single-master`, or `multi-master` if there are two groups.
    Unreplicated,
    FixedAsync,
    FixedSync,
    FailoverAsync,
    FailoverPreferred,
    FailoverRequired,
    DLedger,
}

impl Mode {
    pub(crate) fn has_controller(self) -> bool {
        matches!(
            self,
            Self::FailoverAsync | Self::FailoverPreferred | Self::FailoverRequired
        )
    }

    pub(crate) fn has_fixed_slaves(self) -> bool {
        matches!(self, Self::FixedAsync | Self::FixedSync)
    }

    pub(crate) fn requires_two_copies(self) -> bool {
        matches!(self, Self::FailoverRequired | Self::DLedger)
    }

    pub(crate) fn elects_master(self) -> bool {
        self.has_controller() || self == Self::DLedger
    }
}

/// How `brokerId` is assigned in controller mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemberIds {
    /// Ids start at 1, as the operator sets them.
    FromOne,
    /// Ids start at 0, as in configuration files that were written for fixed roles.
    FromZero,
    Unset,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ServerId {
    NameServer(u8),
    /// A broker, with its group and its ordinal in the group.
    Broker(u8, u8),
}

impl ServerId {
    pub(crate) fn group(self) -> Option<u8> {
        match self {
            Self::NameServer(_) => None,
            Self::Broker(group, _) => Some(group),
        }
    }

    pub(crate) fn ordinal(self) -> u8 {
        let (Self::NameServer(ordinal) | Self::Broker(_, ordinal)) = self;
        ordinal
    }

    /// The server's initial address. A broker may move to another address later.
    pub(crate) fn first_ip(self) -> IpAddr {
        let (kind, group) = self.group().map_or((1, 0), |group| (2, group));
        Ipv4Addr::new(10, kind, group, self.ordinal()).into()
    }
}

pub(crate) fn group_name(group: u8) -> String {
    format!("broker-{group}")
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Topology {
    pub(crate) mode: Mode,
    pub(crate) groups: u8,
    pub(crate) replicas: u8,
    pub(crate) member_ids: MemberIds,
    /// `syncFlushTimeout`, or `None` for `ASYNC_FLUSH`.
    pub(crate) sync_flush_timeout_ms: Option<u32>,
    pub(crate) slave_timeout_ms: i32,
    pub(crate) slave_acks_after_flush: bool,
    /// `cleanFileForciblyEnable`. Histories run with this setting off, because their audit expects
    /// to find every message.
    pub(crate) cleans_forcibly: bool,
    /// `enableSlaveActingMaster`.
    pub(crate) slave_acts: bool,
    /// Whether slaves with a fixed role have `haMasterAddress` in their configuration, as they do
    /// under the operator.
    pub(crate) has_ha_master_address: bool,
    pub(crate) authenticates: bool,
    /// The seed from which each broker draws its [`limits`]. With `None`, all brokers have the same
    /// limits.
    pub(crate) limits_seed: Option<u64>,
    /// Whether each episode lets retention delete the log files that earlier episodes have written.
    pub(crate) expires_files: bool,
    /// Whether the simulation removes a member's spare files when it fills the member's disk. Spare
    /// files reserve disk space for the member's state files.
    pub(crate) lacks_spare_files: bool,
    /// Whether brokers start with `maxRepairWaitSeconds=0`.
    pub(crate) gives_up_repairs: bool,
}

impl Topology {
    /// Returns a topology with one broker group, which has the usual number of members for `mode`.
    pub(crate) fn of(mode: Mode) -> Self {
        Self {
            mode,
            groups: 1,
            replicas: match mode {
                Mode::Unreplicated => 1,
                Mode::DLedger => 3,
                _ => 2,
            },
            member_ids: MemberIds::FromOne,
            sync_flush_timeout_ms: None,
            slave_timeout_ms: 3_000,
            slave_acks_after_flush: false,
            cleans_forcibly: true,
            slave_acts: false,
            has_ha_master_address: false,
            authenticates: false,
            limits_seed: None,
            expires_files: false,
            lacks_spare_files: false,
            gives_up_repairs: false,
        }
    }

    /// Generates a random topology. Any twelve consecutive seeds cover every mode.
    pub(crate) fn draw(seed: u64, rng: &mut Rng) -> Self {
        let mode = match seed % 12 {
            0 | 3 | 6 => Mode::DLedger,
            1 | 7 => Mode::FailoverPreferred,
            4 | 8 => Mode::FailoverRequired,
            5 | 9 => Mode::FailoverAsync,
            2 => Mode::FixedSync,
            10 => Mode::FixedAsync,
            _ => Mode::Unreplicated,
        };
        Self::draw_with_mode(mode, seed, rng)
    }

    pub(crate) fn draw_with_mode(mode: Mode, seed: u64, rng: &mut Rng) -> Self {
        use MemberIds::{FromOne, FromZero, Unset};
        let has_third = (mode.has_controller() || mode.has_fixed_slaves()) && rng.bool();
        let slave_acts = mode.has_fixed_slaves() && rng.bool();
        Self {
            mode,
            groups: 1 + u8::from(rng.u8(..4) == 0 || slave_acts && rng.bool()),
            replicas: Self::of(mode).replicas + u8::from(has_third),
            member_ids: rng.choice([FromOne, FromOne, FromZero, Unset]).unwrap(),
            sync_flush_timeout_ms: rng.choice([None, None, Some(5_000), Some(1_500)]).unwrap(),
            slave_timeout_ms: rng.choice([3_000, 1_500]).unwrap(),
            slave_acks_after_flush: mode == Mode::FailoverRequired && rng.bool(),
            cleans_forcibly: false,
            slave_acts,
            has_ha_master_address: mode.has_fixed_slaves() && seed % 24 < 12,
            authenticates: rng.u8(..4) == 0,
            limits_seed: None,
            expires_files: seed % 5 == 4,
            lacks_spare_files: seed % 7 < 4,
            gives_up_repairs: false,
        }
    }

    /// Whether `enableRemoteEscape` is on. With it, a slave that acts as master sends due messages
    /// to the other broker group.
    pub(crate) fn escapes(self) -> bool {
        self.slave_acts && self.groups > 1
    }

    /// Whether a broker may change its address. This is not allowed if other brokers have that
    /// address in their configuration.
    pub(crate) fn allows_new_addresses(self) -> bool {
        self.mode != Mode::DLedger && !self.has_ha_master_address
    }

    /// Whether a group still accepts messages when any one of its members fails.
    pub(crate) fn tolerates_one_failure(self) -> bool {
        self.mode.elects_master() && (self.mode != Mode::FailoverRequired || self.replicas > 2)
    }

    /// Whether every acknowledged message has been flushed to a disk.
    pub(crate) fn survives_blackout(self) -> bool {
        self.sync_flush_timeout_ms.is_some() || self.slave_acks_after_flush
    }

    pub(crate) fn name_servers(self) -> Vec<ServerId> {
        let count = if self.mode.has_controller() { 3 } else { 2 };
        (0..count).map(ServerId::NameServer).collect()
    }

    pub(crate) fn members(self, group: u8) -> Vec<ServerId> {
        let member = |ordinal| ServerId::Broker(group, ordinal);
        (0..self.replicas).map(member).collect()
    }

    pub(crate) fn brokers(self) -> Vec<ServerId> {
        (0..self.groups).flat_map(|g| self.members(g)).collect()
    }

    pub(crate) fn servers(self) -> Vec<ServerId> {
        [self.name_servers(), self.brokers()].concat()
    }

    pub(crate) fn name_server_list(self, port: u16) -> String {
        let address = |id: &ServerId| format!("{}:{port}", id.first_ip());
        Vec::from_iter(self.name_servers().iter().map(address)).join(";")
    }

    pub(crate) fn name_server_config(self, id: ServerId, root: &Path) -> NamesrvConfig {
        NamesrvConfig {
            bind_address: "0.0.0.0".to_owned(),
            listen_port: NAME_SERVER_PORT,
            support_acting_master: self.slave_acts,
            enable_controller_in_namesrv: self.mode.has_controller(),
            controller_d_leger_group: "controller".to_owned(),
            controller_d_leger_peers: raft_peers(&self.name_servers(), CONTROLLER_PORT),
            controller_d_leger_self_id: format!("n{}", id.ordinal()),
            ..harness::name_server_config(root)
        }
    }

    pub(crate) fn broker_settings(self, id: ServerId, ip: IpAddr, root: &Path) -> BrokerSettings {
        let mut config = BrokerConfig {
            broker_name: group_name(id.group().unwrap()),
            broker_ip1: ip.to_string(),
            broker_ip2: ip.to_string(),
            namesrv_addr: self.name_server_list(NAME_SERVER_PORT),
            store_path_root_dir: root.to_string_lossy().into_owned(),
            http_port: 0,
            grpc_server_port: GRPC_PORT,
            auto_create_topic_enable: false,
            slave_read_enable: true,
            recall_message_enable: true,
            ha_slave_ack_after_flush: self.slave_acks_after_flush,
            transaction_check_interval: 3_000,
            transaction_check_max: 150,
            clean_file_forcibly_enable: self.cleans_forcibly,
            slave_timeout: self.slave_timeout_ms,
            enable_slave_acting_master: self.slave_acts,
            enable_remote_escape: self.escapes(),
            total_replicas: self.replicas.into(),
            min_lite_ttl: 0,
            lite_ttl_check_interval: 3_000,
            enable_lmq: true,
            enable_multi_dispatch: true,
            authentication_enabled: self.authenticates,
            authorization_enabled: self.authenticates,
            init_authentication_user: RedactedString(format!(
                r#"{{"username":"{USER}","password":"{PASSWORD}"}}"#
            )),
            inner_client_authentication_credentials: RedactedString(BROKER_ACCOUNT.to_owned()),
            ..BrokerConfig::default()
        };

        let mut properties = self.replication_properties(id)
            + " mappedFileSizeCommitLog=65536 mappedFileSizeConsumeQueue=6000 maxMessageSize=4096 \
               maxHashSlotNum=100 maxIndexNum=10000 tailRingBytes=1048576";
        if let Some(timeout) = self.sync_flush_timeout_ms {
            properties += &format!(" flushDiskType=SYNC_FLUSH syncFlushTimeout={timeout}");
        }
        if self.gives_up_repairs {
            properties += " maxRepairWaitSeconds=0";
        }
        if self.expires_files {
            let hours = Vec::from_iter((0..24).map(|hour| format!("{hour:02}"))).join(";");
            properties += &format!(" cleanResourceInterval=1000 deleteWhen={hours}");
        }
        let text = properties.replace(' ', "\n");
        config.apply_file(root, text.as_bytes()).unwrap();
        if let Some(seed) = self.limits_seed {
            limits::draw(seed, id, &mut config);
        }
        BrokerSettings::new(config).unwrap()
    }

    fn replication_properties(self, id: ServerId) -> String {
        let group = id.group().unwrap();
        let ordinal = id.ordinal();
        let failover = |role: &str, copies: u8| {
            let id = match self.member_ids {
                MemberIds::FromOne => i32::from(ordinal) + 1,
                MemberIds::FromZero => ordinal.into(),
                MemberIds::Unset => -1,
            };
            format!(
                "enableControllerMode=true controllerAddr={} brokerId={id} \
                 brokerRole={role} minInSyncReplicas={copies}",
                self.name_server_list(CONTROLLER_PORT),
            )
        };

        match self.mode {
            Mode::FailoverAsync => failover("ASYNC_MASTER", 1),
            Mode::FailoverPreferred => failover("SYNC_MASTER", 1),
            Mode::FailoverRequired => failover("SYNC_MASTER", 2),
            Mode::DLedger => format!(
                "enableDLegerCommitLog=true dLegerGroup={} dLegerSelfId=n{ordinal} dLegerPeers={}",
                group_name(group),
                raft_peers(&self.members(group), RAFT_PORT),
            ),
            _ if ordinal > 0 && self.has_ha_master_address => format!(
                "brokerRole=SLAVE brokerId={ordinal} haMasterAddress={}:{}",
                ServerId::Broker(group, 0).first_ip(),
                BROKER_PORT + 1,
            ),
            _ if ordinal > 0 => format!("brokerRole=SLAVE brokerId={ordinal}"),
            Mode::FixedSync => "brokerRole=SYNC_MASTER".to_owned(),
            Mode::FixedAsync | Mode::Unreplicated => "brokerRole=ASYNC_MASTER".to_owned(),
        }
    }
}

fn raft_peers(members: &[ServerId], port: u16) -> String {
    let peer = |id: &ServerId| format!("n{}-{}:{port}", id.ordinal(), id.first_ip());
    Vec::from_iter(members.iter().map(peer)).join(";")
}
