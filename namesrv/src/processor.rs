//! The name server's request handlers, one for each request code. Most handlers get the decoded
//! request and respond immediately. A request that writes a file (KV tables, configuration) or
//! changes many routes is handled on a blocking thread, which sends the response. Long lists are
//! built by [`listing`].

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use config::broker::GRPC_PORT_FIELD;
use config::namesrv::NamesrvConfig;
use memory::{DECODING_RETRY_DELAY, MemoryBudget};
use protocol::body::{
    BrokerData, BrokerMemberGroup, DataVersion, GetBrokerMemberGroupResponseBody, KVTable,
    RegisterBrokerBody, TopicList, TopicRouteData,
};
use protocol::command::OwnedCorrelationFields;
use protocol::constants::{EXTERNAL_ADDRESSES, ORDER_TOPIC_CONFIG, external_address_key};
use protocol::ext::parse_bool;
use protocol::header::{TABLE_AFTER, TABLE_UP_TO};
use protocol::health::{MISSING_BROKER_GROUPS_FIELD, REPAIRED_FILE_FIELD};
use protocol::namespace::{
    NAMESPACE_FIELD, Namespace, NamespaceError, REPLY_TOPIC_SUFFIX, is_shared_topic,
};
use protocol::{
    CustomHeaderError, RemotingCommand, json, request_code as request, response_code as response,
};
use remoting::Connection;
use remoting::server::{RemotingRequestView, RemotingService};
use serde::Serialize;
use tokio::sync::Semaphore;

use crate::controller::{ControllerRequestProcessor, is_admin_request};
use crate::external::{self, AddressMapper, ListenerAudience};
use crate::listing::{self, PendingListing};
use crate::route_info::{
    BrokerRegistration, BrokerUnregistration, RegisterBrokerResult, RegistrationError,
    TopicNameRange, TopicSelection, WritePermChange,
};
use crate::state::NamesrvState;

const ZONE_NAME: &str = "__ZONE_NAME";
const ZONE_MODE: &str = "__ZONE_MODE";
/// Clears the sign bit of a CRC, because RocketMQ sends a CRC as a non-negative Java `int`.
const CRC_MASK: u32 = 0x7fff_ffff;
/// The longest name of a cluster or broker group that a client may ask about.
const MAX_NAME_BYTES: usize = 1024;
const FAQ: &str = "See https://rocketmq.apache.org/docs/bestPractice/06FAQ for further details.";

/// The limit on the total size of requests that wait to write a file or to change many routes.
/// Further requests are rejected with `SYSTEM_BUSY`.
pub(crate) const MAX_PENDING_WRITE_BYTES: usize = 64 * 1024 * 1024;
/// Each request counts as at least this many bytes toward `MAX_PENDING_WRITE_BYTES`, however short
/// it is.
const MIN_REQUEST_WEIGHT: usize = 4 * 1024;

pub(crate) struct NamesrvRequestProcessor {
    /// One permit for each byte of the requests that [`MAX_PENDING_WRITE_BYTES`] limits.
    pub(crate) pending_write_permits: Arc<Semaphore>,
    pub(crate) memory: MemoryBudget,
    pub(crate) state: Arc<NamesrvState>,
    pub(crate) listener_audience: ListenerAudience,
    pub(crate) controller: Option<Arc<ControllerRequestProcessor>>,
}

/// The codes of the read-only requests. If `tls.server.authPeers` is set, a client without a
/// certificate may send only these requests.
const READ_ONLY: &[i32] = &[
    request::GET_ROUTEINFO_BY_TOPIC,
    request::GET_BROKER_CLUSTER_INFO,
    request::GET_BROKER_MEMBER_GROUP,
    request::GET_ALL_TOPIC_LIST_FROM_NAMESERVER,
    request::GET_TOPICS_BY_CLUSTER,
    request::GET_SYSTEM_TOPIC_LIST_FROM_NS,
    request::GET_UNIT_TOPIC_LIST,
    request::GET_HAS_UNIT_SUB_TOPIC_LIST,
    request::GET_HAS_UNIT_SUB_UNUNIT_TOPIC_LIST,
    request::GET_KV_CONFIG,
    request::GET_KVLIST_BY_NAMESPACE,
    request::GET_NAMESRV_CONFIG,
];

/// The state of one connection. It records whether a broker has registered through the connection.
/// If no broker has registered, the route tables need not be searched when the connection closes.
#[derive(Default)]
pub(crate) struct NamesrvConnectionState {
    has_registered_broker: bool,
    listing: PendingListing,
}

impl RemotingService for NamesrvRequestProcessor {
    type ConnectionState = NamesrvConnectionState;

    /// Handles one request. A controller admin request on the internal listener is passed to the
    /// controller. The name server serves all other requests itself.
    fn request(
        &self,
        connection: &Arc<Connection>,
        connection_state: &mut NamesrvConnectionState,
        request: RemotingRequestView<'_>,
        out: &mut BytesMut,
    ) {
        // A request for a listing is deferred while the listing is built, and is then passed to
        // this method again. In that case, only check whether the response is ready.
        if connection_state.listing.is_pending() {
            if let Some(reply) = connection_state.listing.poll(connection) {
                reply.reply_to(&request).encode(out);
            }
            return;
        }
        self.state.metrics.requests.count(request.header.code);

        if let Some(controller) = &self.controller
            && is_admin_request(request.header.code)
            && !self.is_external()
        {
            // The controller keeps a state only for the connections to its own port. This
            // connection is to the name server's port.
            let controller_connection_state = None;
            return controller.process(connection, controller_connection_state, &request, out);
        }

        // Check whether the request is allowed before copying or decoding any part of it.
        if let Some(rejection) = self.rejection(connection, request.header.code) {
            return rejection.reply_to(&request).encode(out);
        }

        // Reserve the memory for the decoded request until this method returns. If there is no
        // room, the request is passed to this method again later.
        let decoding_bytes = decoding_bytes(&request);
        let Some(_decoding_memory) = self.memory.try_reserve_for_decoding(decoding_bytes) else {
            return connection.defer_request(DECODING_RETRY_DELAY);
        };

        // `reply` is `None` if the handler sends its response later.
        let mut command = request.to_command();
        let reply = match self.qualify_topic(connection, &mut command) {
            Ok(()) => self.process_request(connection, connection_state, &command),
            Err(error) => Some(RemotingCommand::error(
                response::INVALID_PARAMETER,
                error.to_string(),
            )),
        };

        if let Some(reply) = reply
            && !command.is_oneway()
        {
            reply.reply_to(&command).encode(out);
        }
    }

    /// Whether the connection may keep its connection slot. Some slots are reserved for servers,
    /// and only a registered broker may keep one of those. An administration tool can be served on
    /// a reserved slot too, but its connection can be evicted, so that tools cannot use up these
    /// slots.
    fn may_keep_slot(&self, connection: &Connection, local: &NamesrvConnectionState) -> bool {
        local.has_registered_broker || !connection.uses_reserved_slot()
    }

    fn closed(&self, connection: &Arc<Connection>, local: &mut NamesrvConnectionState) {
        if local.has_registered_broker {
            self.state.connection_closed(connection.id());
        }
    }
}

impl NamesrvRequestProcessor {
    /// Replaces the request's topic by its qualified name, which includes the namespace. This
    /// happens only if the request names a namespace and `enableNamespaceV2` is set. Fails if the
    /// namespace is invalid.
    ///
    /// A topic that all namespaces share is left unchanged, and the namespace is then not
    /// validated. So a producer with an invalid namespace can still find a broker through such a
    /// topic. That broker rejects the producer's messages, and the application sees the error.
    fn qualify_topic(
        &self,
        connection: &Connection,
        command: &mut RemotingCommand,
    ) -> Result<(), NamespaceError> {
        let Some(namespace_name) = command.ext(NAMESPACE_FIELD).filter(|name| !name.is_empty())
        else {
            return Ok(());
        };
        if !self.state.config.load().enable_namespace_v2 {
            // Let the administrator know that the client's namespace is ignored.
            self.state
                .ignored_namespaces
                .record(namespace_name, connection.peer());
            return Ok(());
        }
        let Some(topic) = command.ext("topic").filter(|topic| !is_shared_topic(topic)) else {
            return Ok(());
        };

        let namespace = Namespace::new(namespace_name)?;

        // For a route request, prefer a name under which a route exists. There are two reasons: the
        // name of a retry topic can be qualified in several ways, and clients also ask for the
        // route of a cluster's name, which must stay unqualified.
        let name_with_route = if command.code == request::GET_ROUTEINFO_BY_TOPIC {
            self.find_name_with_route(&namespace, topic)
        } else {
            None
        };

        let consumer_group = None;
        let qualified =
            name_with_route.unwrap_or_else(|| namespace.qualify_topic(topic, consumer_group));
        command.ext_fields.insert("topic".to_owned(), qualified);
        Ok(())
    }

    /// Returns the topic name to look up in the route tables when a client in `namespace` asks for
    /// the route of `topic`. Returns `None` if no candidate name has a route.
    fn find_name_with_route(&self, namespace: &Namespace, topic: &str) -> Option<String> {
        let routes = self.state.routes.read();

        // The namespace can be added to the name of a retry topic in several ways, so try each
        // candidate.
        let qualified = namespace
            .topic_candidates(topic)
            .find(|candidate| routes.has_topic(candidate));

        // To find a cluster's brokers, clients also ask for the route of the cluster's name or of
        // the cluster's reply topic. These two names are looked up without the namespace.
        let cluster = topic.strip_suffix(REPLY_TOPIC_SUFFIX).unwrap_or(topic);
        qualified.or_else(|| routes.has_cluster(cluster).then(|| topic.to_owned()))
    }

    /// Returns an error response if the request `code` is not allowed on this port or for this
    /// peer.
    fn rejection(&self, connection: &Connection, code: i32) -> Option<RemotingCommand> {
        if self.is_external() && !external::SERVED.contains(&code) {
            return Some(RemotingCommand::error(
                response::NO_PERMISSION,
                "this port only tells clients where topics are",
            ));
        }

        // Administrative requests for the controller reach this point only if this name server
        // hosts no controller. Otherwise they would already have been passed to the controller.
        if is_admin_request(code) {
            return Some(RemotingCommand::error(
                response::REQUEST_CODE_NOT_SUPPORTED,
                "this name server has no controller (enableControllerInNamesrv=false)",
            ));
        }

        let needs_certificate = !READ_ONLY.contains(&code) && self.state.tls.checks_peers();
        if needs_certificate && !connection.is_certified() {
            return Some(RemotingCommand::error(
                response::NO_PERMISSION,
                "this request needs a client certificate, because the name server has tls.server.authPeers=true",
            ));
        }
        None
    }

    /// Passes a request to its handler, and returns the response. Returns `None` if the handler
    /// sends the response itself later.
    fn process_request(
        &self,
        connection: &Arc<Connection>,
        connection_state: &mut NamesrvConnectionState,
        command: &RemotingCommand,
    ) -> Option<RemotingCommand> {
        if let Some(selection) = topic_selection(command) {
            return self.list_topics(connection, connection_state, selection);
        }

        Some(match command.code {
            request::GET_ROUTEINFO_BY_TOPIC => self.get_route(connection, command),
            request::REGISTER_BROKER => self.register(connection, connection_state, command),
            request::UNREGISTER_BROKER => self.unregister(command).unwrap_or_else(invalid_header),
            request::BROKER_HEARTBEAT => self.heartbeat(command),
            request::QUERY_DATA_VERSION => self.query_data_version(command),
            request::GET_BROKER_CLUSTER_INFO => self.cluster_info(connection),
            request::GET_BROKER_MEMBER_GROUP => self.member_group(command),
            request::GET_SYSTEM_TOPIC_LIST_FROM_NS => {
                let (topics, broker_addr) = self.state.routes.read().system_topics();
                ok_json(&TopicList {
                    topic_list: topics,
                    broker_addr,
                })
            }
            request::DELETE_TOPIC_IN_NAMESRV => with_field(command, "topic", |topic| {
                let cluster = text(command, "clusterName").filter(|c| !c.is_empty());
                self.state.routes.write().delete_topic(topic, cluster);
                success()
            }),
            request::REGISTER_TOPIC_IN_NAMESRV => self.register_topic(command),
            request::WIPE_WRITE_PERM_OF_BROKER => {
                return self.change_write_perm(connection, command, WritePermChange::Wipe);
            }
            request::ADD_WRITE_PERM_OF_BROKER => {
                return self.change_write_perm(connection, command, WritePermChange::Add);
            }
            request::PUT_KV_CONFIG => return self.put_kv(connection, command),
            request::DELETE_KV_CONFIG => return self.delete_kv(connection, command),
            request::GET_KV_CONFIG => self.get_kv(command),
            request::GET_KVLIST_BY_NAMESPACE => {
                let namespace = text(command, "namespace").unwrap_or_default().to_owned();
                let build = move |state: &NamesrvState| list_kv(state, &namespace);
                connection_state
                    .listing
                    .start(&self.state, connection, build);
                return None;
            }
            request::UPDATE_NAMESRV_CONFIG => return self.update_config(connection, command),
            request::GET_NAMESRV_CONFIG => {
                let config = self.state.config.load();
                // `configHash` is specific to RocketCluster. The operator compares it with the hash
                // of the configuration file that it wrote, to see whether that file is in use.
                let hash = &config.config_hash;
                success().with_body(format!("{}configHash={hash}\n", config.to_properties()))
            }
            code => RemotingCommand::not_supported(code),
        })
    }

    /// Responds with all brokers, and names the missing broker groups and a repaired file.
    fn cluster_info(&self, connection: &Connection) -> RemotingCommand {
        let mut info = self.state.routes.read().cluster_info();
        if let Some(mapping) = self.address_mapping(connection) {
            external::cluster_info(&mut info, &mapping);
        }

        let mut response = ok_json(&info);
        let missing_groups = self.state.routes.read().missing_broker_groups();
        if !missing_groups.is_empty() {
            response = response.with_ext(MISSING_BROKER_GROUPS_FIELD, missing_groups.join(";"));
        }
        if let Some(controller) = &self.controller
            && let Some(path) = controller.repaired_file()
        {
            response = response.with_ext(REPAIRED_FILE_FIELD, path.display().to_string());
        }
        response
    }

    /// Responds with the route of a topic. The route has the broker addresses that the client can
    /// reach. In zone mode, the route is restricted to the client's zone.
    fn get_route(&self, connection: &Connection, command: &RemotingCommand) -> RemotingCommand {
        let config = self.state.config.load();
        let topic = text(command, "topic").unwrap_or_default();

        // With `needWaitForService`, refuse requests for a while after the name server starts. The
        // brokers may not have registered yet, so the routes may be incomplete.
        if config.need_wait_for_service
            && self.state.uptime() < Duration::from_secs(config.wait_seconds_for_service)
        {
            return RemotingCommand::error(response::SYSTEM_ERROR, "name server not ready");
        }

        let zone = if command.ext_bool(ZONE_MODE) == Some(true) {
            text(command, ZONE_NAME).filter(|zone| !zone.is_empty())
        } else {
            None
        };
        let Some(mut route) = self.find_route(topic, zone, &config) else {
            let remark =
                format!("No topic route info in name server for the topic: {topic}\n{FAQ}");
            return RemotingCommand::error(response::TOPIC_NOT_EXIST, remark);
        };

        // A client of an external listener gets the brokers' external addresses. Brokers without
        // such an address are removed from the route.
        if let Some(mapping) = self.address_mapping(connection) {
            external::route(&mut route, &mapping);
            if route.broker_datas.is_empty() {
                let remark = "no broker of this topic has an address for external clients yet";
                return RemotingCommand::error(response::SYSTEM_ERROR, remark);
            }
        }

        if config.order_message_enable {
            route.order_topic_conf = self
                .state
                .kv
                .load()
                .get(ORDER_TOPIC_CONFIG, topic)
                .map(str::to_owned);
        }

        // The presence of `GRPC_PORT_FIELD` in the request asks for the brokers' gRPC ports.
        let response = ok_json(&route);
        if command.ext(GRPC_PORT_FIELD).is_some() {
            self.with_grpc_ports(response, &route)
        } else {
            response
        }
    }

    /// Looks up the route of `topic`, restricted to `zone` if one is given.
    fn find_route(
        &self,
        topic: &str,
        zone: Option<&str>,
        config: &NamesrvConfig,
    ) -> Option<TopicRouteData> {
        let routes = self.state.routes.read();
        let mut route = routes.pickup_topic_route_data(topic, self.state.options(config))?;
        if let Some(zone) = zone {
            filter_by_zone(&mut route, |broker_name| {
                routes
                    .zone(broker_name)
                    .is_some_and(|broker_zone| broker_zone.eq_ignore_ascii_case(zone))
            });
        }
        Some(route)
    }

    /// Adds one field to `response` for each broker in `route` that has a gRPC port. The field's
    /// name is the broker's address, and its value is the port.
    fn with_grpc_ports(
        &self,
        mut response: RemotingCommand,
        route: &TopicRouteData,
    ) -> RemotingCommand {
        let routes = self.state.routes.read();
        for group in &route.broker_datas {
            for address in group.broker_addrs.values() {
                if let Some(port) = routes.grpc_port(&group.cluster, address) {
                    response = response.with_ext(address, port.to_string());
                }
            }
        }
        response
    }

    fn is_external(&self) -> bool {
        matches!(self.listener_audience, ListenerAudience::External(_))
    }

    /// Returns the mapper that translates broker addresses for this client, or `None` if the client
    /// gets the addresses that the brokers registered.
    fn address_mapping(&self, connection: &Connection) -> Option<AddressMapper> {
        match &self.listener_audience {
            ListenerAudience::Internal => None,
            ListenerAudience::External(listener) => {
                let state = Arc::clone(&self.state);
                let listener = listener.clone();
                Some(Box::new(move |address: &str| {
                    let key = external_address_key(&listener, address);
                    state
                        .kv
                        .load()
                        .get(EXTERNAL_ADDRESSES, &key)
                        .map(str::to_owned)
                }))
            }
            ListenerAudience::Published(published) => {
                let address = published(connection.peer().ip())?;
                Some(Box::new(move |_: &str| Some(address.clone())))
            }
        }
    }

    /// Serves `REGISTER_BROKER`: adds or refreshes a broker and its routes.
    fn register(
        &self,
        connection: &Arc<Connection>,
        connection_state: &mut NamesrvConnectionState,
        command: &RemotingCommand,
    ) -> RemotingCommand {
        let config = self.state.config.load();
        let registration = match parse_registration(command, connection) {
            Ok(registration) => registration,
            Err(error) => return RemotingCommand::error(response::SYSTEM_ERROR, error.to_string()),
        };

        // Remember that a broker has registered on this connection, so that the broker is
        // unregistered when the connection closes.
        connection_state.has_registered_broker = true;
        let broker_label = format!(
            "{} {} {}",
            registration.broker_name, registration.broker_id, registration.broker_addr
        );

        match self.state.register(registration, connection, &config) {
            Ok(result) => self.registration_reply(result, &broker_label, &config),
            Err(error) => {
                match error {
                    RegistrationError::FullRegistrationRequired => tracing::warn!(
                        "refused a registration with a single topic, because its broker is unknown: {broker_label}"
                    ),
                    RegistrationError::TooManyBrokers(_) => {
                        tracing::warn!("refused the registration of {broker_label}: {error}");
                    }
                }
                RemotingCommand::error(response::SYSTEM_ERROR, error.to_string())
            }
        }
    }

    /// Builds the response to an accepted registration, and logs the problems that `result`
    /// reports. `broker_label` identifies the broker in the log.
    fn registration_reply(
        &self,
        result: RegisterBrokerResult,
        broker_label: &str,
        config: &NamesrvConfig,
    ) -> RemotingCommand {
        if let Some(replaced) = result.replaced_broker_addr {
            tracing::warn!(
                "two brokers have the same brokerName and brokerId: {broker_label} takes the place of {replaced}, which clients no longer reach. Give one of them another brokerName"
            );
        }

        let mut reply = success();
        if let Some(error) = result.omitted_routes {
            tracing::warn!("new topics of {broker_label} get no route: {error}");
            reply = reply.with_remark(error.to_string());
        }

        // A slave learns from these fields where its master is.
        if let Some(master_addr) = result.master_addr {
            reply = reply.with_ext("masterAddr", master_addr);
        }
        if let Some(ha_server_addr) = result.ha_server_addr {
            reply = reply.with_ext("haServerAddr", ha_server_addr);
        }

        if config.return_order_topic_config_to_broker
            && let Some(table) = self.state.kv.load().list(ORDER_TOPIC_CONFIG)
        {
            reply = reply.json_body(&KVTable {
                table: table.clone(),
            });
        }
        reply
    }

    fn unregister(&self, command: &RemotingCommand) -> Result<RemotingCommand, CustomHeaderError> {
        let unregistration = BrokerUnregistration {
            cluster: required_field(command, "clusterName")?.to_owned(),
            broker_name: required_field(command, "brokerName")?.to_owned(),
            broker_addr: required_field(command, "brokerAddr")?.to_owned(),
            broker_id: broker_id(command)?,
            observed_connection: None,
        };

        Ok(if self.state.queue_unregistration(unregistration) {
            success()
        } else {
            RemotingCommand::error(
                response::SYSTEM_ERROR,
                "too many unregistrations are waiting; try again later",
            )
        })
    }

    fn heartbeat(&self, command: &RemotingCommand) -> RemotingCommand {
        self.touch(command);
        success()
    }

    /// Records that the broker named in `command` is alive.
    fn touch(&self, command: &RemotingCommand) {
        let cluster = text(command, "clusterName").unwrap_or_default();
        self.state.routes.write().touch(
            cluster,
            text(command, "brokerAddr").unwrap_or_default(),
            self.state.now_ms(),
        );
    }

    fn query_data_version(&self, command: &RemotingCommand) -> RemotingCommand {
        // If the broker's data version cannot be decoded, report it as changed, which makes the
        // broker register again.
        let broker_version = command.json::<DataVersion>();
        let stored_version = {
            let routes = self.state.routes.read();
            let cluster = text(command, "clusterName").unwrap_or_default();
            let addr = text(command, "brokerAddr").unwrap_or_default();
            routes.data_version(cluster, addr)
        };

        let has_changed = !broker_version.is_ok_and(|version| stored_version == Some(version));
        if !has_changed {
            self.touch(command);
        }

        let reply = success().with_ext("changed", has_changed.to_string());
        match stored_version {
            Some(version) => reply.json_body(&version),
            None => reply,
        }
    }

    fn member_group(&self, command: &RemotingCommand) -> RemotingCommand {
        let cluster = text(command, "clusterName").unwrap_or_default();
        let name = text(command, "brokerName").unwrap_or_default();

        // Limit the length of both names, because the response repeats them.
        if cluster.len().max(name.len()) > MAX_NAME_BYTES {
            let text = format!("clusterName and brokerName may have {MAX_NAME_BYTES} bytes");
            return RemotingCommand::error(response::INVALID_PARAMETER, text);
        }

        let group = BrokerMemberGroup {
            broker_addrs: self.state.routes.read().broker_member_group(name),
            broker_name: name.to_owned(),
            cluster: cluster.to_owned(),
        };
        ok_json(&GetBrokerMemberGroupResponseBody {
            broker_member_group: Some(group),
        })
    }

    fn register_topic(&self, command: &RemotingCommand) -> RemotingCommand {
        match command.json::<TopicRouteData>() {
            Ok(body) => with_field(command, "topic", |topic| {
                let options = self.state.options(&self.state.config.load());
                let mut routes = self.state.routes.write();
                match routes.register_topic(topic, body.queue_datas, options) {
                    Ok(()) => success(),
                    Err(error) => RemotingCommand::error(response::SYSTEM_ERROR, error.to_string()),
                }
            }),
            Err(e) => RemotingCommand::error(response::SYSTEM_ERROR, format!("topic route: {e}")),
        }
    }

    /// Starts listing topics. Returns an error response if the configuration disables the list.
    fn list_topics(
        &self,
        connection: &Connection,
        connection_state: &mut NamesrvConnectionState,
        selection: TopicSelection,
    ) -> Option<RemotingCommand> {
        let config = self.state.config.load();
        let is_enabled = match selection {
            TopicSelection::All => config.enable_all_topic_list,
            _ => config.enable_topic_list,
        };
        if !is_enabled {
            return Some(disabled());
        }

        let build = move |state: &NamesrvState| topic_list(listing::topic_names(state, &selection));
        connection_state
            .listing
            .start(&self.state, connection, build);
        None
    }

    fn change_write_perm(
        &self,
        connection: &Arc<Connection>,
        command: &RemotingCommand,
        change: WritePermChange,
    ) -> Option<RemotingCommand> {
        let broker_name = match required_field(command, "brokerName") {
            Ok(name) => name.to_owned(),
            Err(error) => return Some(invalid_header(error)),
        };
        let count_field = match change {
            WritePermChange::Wipe => "wipeTopicCount",
            WritePermChange::Add => "addTopicCount",
        };

        self.respond_blocking(connection, command, move |state| {
            let topic_count = state.change_write_perm(&broker_name, change);
            success().with_ext(count_field, topic_count.to_string())
        })
    }

    fn put_kv(
        &self,
        connection: &Arc<Connection>,
        command: &RemotingCommand,
    ) -> Option<RemotingCommand> {
        let (namespace, key) = match namespace_and_key(command) {
            Ok(pair) => pair,
            Err(refusal) => return Some(refusal),
        };
        let Some(value) = text(command, "value").map(str::to_owned) else {
            return Some(RemotingCommand::error(
                response::SYSTEM_ERROR,
                "value is null",
            ));
        };

        self.respond_blocking(connection, command, move |state| {
            state.change_kv(|tables| tables.put(&namespace, &key, &value))
        })
    }

    fn delete_kv(
        &self,
        connection: &Arc<Connection>,
        command: &RemotingCommand,
    ) -> Option<RemotingCommand> {
        let (namespace, key) = match namespace_and_key(command) {
            Ok(pair) => pair,
            Err(refusal) => return Some(refusal),
        };
        self.respond_blocking(connection, command, move |state| {
            state.change_kv(|tables| tables.delete(&namespace, &key))
        })
    }

    fn get_kv(&self, command: &RemotingCommand) -> RemotingCommand {
        let namespace = text(command, "namespace").unwrap_or_default();
        let key = text(command, "key").unwrap_or_default();
        match self.state.kv.load().get(namespace, key) {
            Some(value) => success().with_ext("value", value),
            None => RemotingCommand::error(
                response::QUERY_NOT_FOUND,
                format!("No config item, Namespace: {namespace} Key: {key}"),
            ),
        }
    }

    fn update_config(
        &self,
        connection: &Arc<Connection>,
        command: &RemotingCommand,
    ) -> Option<RemotingCommand> {
        let properties = match config::properties::Properties::parse(&command.body) {
            Ok(properties) => properties,
            Err(e) => {
                return Some(RemotingCommand::error(
                    response::SYSTEM_ERROR,
                    e.to_string(),
                ));
            }
        };
        self.respond_blocking(connection, command, move |state| {
            state.update_config(&properties)
        })
    }

    /// Runs `work` on a blocking thread, which also sends the response.
    ///
    /// Normally returns `None`. If too many requests are already waiting, does not run `work`, and
    /// returns a `SYSTEM_BUSY` response for the caller to send.
    fn respond_blocking(
        &self,
        connection: &Arc<Connection>,
        command: &RemotingCommand,
        work: impl FnOnce(&NamesrvState) -> RemotingCommand + Send + 'static,
    ) -> Option<RemotingCommand> {
        // The total size of the waiting requests is limited. This request counts towards that limit
        // until `work` has finished.
        let field_bytes: usize = command
            .ext_fields
            .iter()
            .map(|(k, v)| k.len() + v.len())
            .sum();
        let request_bytes = command.body.len() + field_bytes;
        let weight = u32::try_from(request_bytes.max(MIN_REQUEST_WEIGHT)).unwrap_or(u32::MAX);
        let Ok(permit) = Arc::clone(&self.pending_write_permits).try_acquire_many_owned(weight)
        else {
            return Some(RemotingCommand::error(
                response::SYSTEM_BUSY,
                "too many changes are waiting; try again later",
            ));
        };

        let state = self.state.clone();
        let connection = connection.clone();
        let correlation = OwnedCorrelationFields {
            opaque: command.opaque,
            serialize_type: command.serialize_type,
            oneway: command.is_oneway(),
        };
        runtime::task::spawn_blocking(move || {
            let _permit = permit;
            let reply = work(&state);
            if !correlation.oneway {
                connection.send(&reply.reply_to(&correlation));
            }
        });
        None
    }
}

/// Returns an upper bound on the memory needed to decode the body of `request`, in bytes.
fn decoding_bytes(request: &RemotingRequestView<'_>) -> usize {
    if READ_ONLY.contains(&request.header.code) {
        // The body of a read-only request is ignored, so it needs no memory for decoding. These are
        // also the requests that clients may send without a certificate.
        return 0;
    }

    let compressed = request.header.ext_get("compressed");
    if compressed.is_some_and(|text| parse_bool(text.trim().as_bytes())) {
        RegisterBrokerBody::MAX_COMPRESSED_DECODING_BYTES
    } else {
        json::decoding_bytes(request.body)
    }
}

/// The topics that a request lists, or `None` if it is another kind of request.
fn topic_selection(command: &RemotingCommand) -> Option<TopicSelection> {
    Some(match command.code {
        request::GET_ALL_TOPIC_LIST_FROM_NAMESERVER => TopicSelection::All,
        request::GET_TOPICS_BY_CLUSTER => {
            TopicSelection::OfCluster(text(command, "cluster").unwrap_or_default().to_owned())
        }
        request::GET_UNIT_TOPIC_LIST => TopicSelection::Unit,
        request::GET_HAS_UNIT_SUB_TOPIC_LIST => TopicSelection::UnitSub,
        request::GET_HAS_UNIT_SUB_UNUNIT_TOPIC_LIST => TopicSelection::UnitSubWithoutUnit,
        _ => return None,
    })
}

fn list_kv(state: &NamesrvState, namespace: &str) -> RemotingCommand {
    match state.kv.load().list(namespace) {
        Some(table) => ok_json(&KVTable {
            table: table.clone(),
        }),
        None => RemotingCommand::error(
            response::QUERY_NOT_FOUND,
            format!("No config item, Namespace: {namespace}"),
        ),
    }
}

/// Why a `REGISTER_BROKER` request is malformed. The text is the remark of the response.
#[derive(Debug, thiserror::Error)]
enum MalformedRegistration {
    #[error(transparent)]
    Header(#[from] CustomHeaderError),
    #[error("crc32 not match")]
    Checksum,
    #[error("register broker body: {0}")]
    Body(String),
    #[error("brokerName and brokerAddr must not be blank")]
    BlankBroker,
}

/// Verifies the checksum of a registration's body, if it has one, and decodes the body.
fn decode_registration_body(
    command: &RemotingCommand,
) -> Result<RegisterBrokerBody, MalformedRegistration> {
    let crc: u32 = number(command, "bodyCrc32")?.unwrap_or(0);
    if crc != 0 && crc32fast::hash(&command.body) & CRC_MASK != crc {
        return Err(MalformedRegistration::Checksum);
    }
    if command.body.is_empty() {
        return Ok(RegisterBrokerBody::default());
    }

    let is_compressed = command.ext_bool("compressed") == Some(true);
    RegisterBrokerBody::decode(&command.body, is_compressed, command.version)
        .map_err(|error| MalformedRegistration::Body(error.to_string()))
}

/// Decodes a `REGISTER_BROKER` request that has arrived on `connection`.
fn parse_registration(
    command: &RemotingCommand,
    connection: &Connection,
) -> Result<BrokerRegistration, MalformedRegistration> {
    let body = decode_registration_body(command)?;
    let topic_config = body.topic_config_serialize_wrapper;

    let broker_name =
        non_empty_field(command, "brokerName").ok_or(MalformedRegistration::BlankBroker)?;
    let broker_addr =
        non_empty_field(command, "brokerAddr").ok_or(MalformedRegistration::BlankBroker)?;

    // RocketCluster brokers split a large topic table over several registrations. Each registration
    // names the range of topics that it covers.
    let topic_range = TopicNameRange {
        after: text(command, TABLE_AFTER).map(str::to_owned),
        up_to: text(command, TABLE_UP_TO).map(str::to_owned),
    };
    let is_partial = topic_range.after.is_some() || topic_range.up_to.is_some();

    Ok(BrokerRegistration {
        cluster: required_field(command, "clusterName")?.to_owned(),
        broker_name,
        broker_addr,
        broker_id: broker_id(command)?,
        ha_server_addr: text(command, "haServerAddr").unwrap_or_default().to_owned(),
        grpc_port: number(command, GRPC_PORT_FIELD)?,
        zone: text(command, ZONE_NAME).map(str::to_owned),
        enable_acting_master: command.ext_bool("enableActingMaster"),
        heartbeat_timeout_ms: number(command, "heartbeatTimeoutMillis")?,
        data_version: topic_config.data_version,
        topics: topic_config.topic_config_table,
        covered_topic_name_range: is_partial.then_some(topic_range),
        static_topic_mappings: topic_config
            .topic_queue_mapping_info_map
            .unwrap_or_default(),
        filter_servers: body.filter_server_list,
        connection: connection.id(),
    })
}

/// Filters a route like upstream's `ZoneRouteRPCHook`. It keeps the broker groups whose names
/// satisfy `in_zone`. It also keeps every group that has no master, regardless of its zone.
/// Producers do not send to such a group, but consumers must still be able to read its messages.
fn filter_by_zone(route: &mut TopicRouteData, in_zone: impl Fn(&str) -> bool) {
    let should_keep = |group: &BrokerData| {
        let has_master = group
            .broker_addrs
            .contains_key(&protocol::constants::MASTER_ID);
        !has_master || in_zone(&group.broker_name)
    };
    let (kept, dropped): (Vec<_>, Vec<_>) = std::mem::take(&mut route.broker_datas)
        .into_iter()
        .partition(should_keep);
    route.broker_datas = kept;

    // Remove the queues and the filter servers of the dropped groups.
    let dropped_addrs: BTreeMap<_, _> = dropped
        .into_iter()
        .map(|group| (group.broker_name, group.broker_addrs))
        .collect();
    route
        .queue_datas
        .retain(|queue| !dropped_addrs.contains_key(&queue.broker_name));
    route.filter_server_table.retain(|addr, _| {
        !dropped_addrs
            .values()
            .flat_map(BTreeMap::values)
            .any(|dropped_addr| dropped_addr == addr)
    });
}

fn success() -> RemotingCommand {
    RemotingCommand::response(response::SUCCESS)
}

fn ok_json(body: &impl Serialize) -> RemotingCommand {
    success().json_body(body)
}

fn topic_list(topic_list: BTreeSet<String>) -> RemotingCommand {
    ok_json(&TopicList {
        topic_list,
        broker_addr: None,
    })
}

fn disabled() -> RemotingCommand {
    RemotingCommand::error(response::SYSTEM_ERROR, "disable")
}

fn text<'a>(command: &'a RemotingCommand, key: &str) -> Option<&'a str> {
    command.ext(key)
}

/// The namespace and key of a KV entry, or an error response if either is missing.
fn namespace_and_key(command: &RemotingCommand) -> Result<(String, String), RemotingCommand> {
    match (
        non_empty_field(command, "namespace"),
        non_empty_field(command, "key"),
    ) {
        (Some(namespace), Some(key)) => Ok((namespace, key)),
        _ => Err(RemotingCommand::error(
            response::SYSTEM_ERROR,
            "namespace or key is null",
        )),
    }
}

/// The value of a field, unless it is missing or empty.
fn non_empty_field(command: &RemotingCommand, key: &str) -> Option<String> {
    text(command, key)
        .filter(|v| !v.is_empty())
        .map(str::to_owned)
}

/// A field that must be present, but may be empty.
fn required_field<'a>(
    command: &'a RemotingCommand,
    key: &str,
) -> Result<&'a str, CustomHeaderError> {
    text(command, key).ok_or_else(|| CustomHeaderError::missing(key))
}

/// Calls `serve` with the value of the field `key`, or returns an error response if the field is
/// missing.
fn with_field(
    command: &RemotingCommand,
    key: &str,
    serve: impl FnOnce(&str) -> RemotingCommand,
) -> RemotingCommand {
    required_field(command, key).map_or_else(invalid_header, serve)
}

fn number<T: FromStr>(
    command: &RemotingCommand,
    key: &str,
) -> Result<Option<T>, CustomHeaderError> {
    let parse = |value: &str| {
        value
            .trim()
            .parse()
            .map_err(|_| CustomHeaderError::Invalid {
                field: key.to_owned(),
                value: value.to_owned(),
            })
    };
    text(command, key).map(parse).transpose()
}

fn broker_id(command: &RemotingCommand) -> Result<i64, CustomHeaderError> {
    number(command, "brokerId")?.ok_or_else(|| CustomHeaderError::missing("brokerId"))
}

fn invalid_header(error: CustomHeaderError) -> RemotingCommand {
    RemotingCommand::error(response::SYSTEM_ERROR, error.to_string())
}

#[cfg(test)]
mod request_costs;

#[cfg(test)]
mod tests {
    use config::namesrv::NamesrvConfig;

    use super::*;
    use crate::kv_config::KvConfigManager;

    pub(super) fn processor(directory: &std::path::Path) -> NamesrvRequestProcessor {
        let kv = KvConfigManager::load(&directory.join("kvConfig.json")).unwrap();
        let (state, _waiting) = NamesrvState::new(
            NamesrvConfig::default(),
            kv,
            remoting::TlsContext::disabled(),
        );
        NamesrvRequestProcessor {
            pending_write_permits: Arc::new(Semaphore::new(MIN_REQUEST_WEIGHT)),
            memory: MemoryBudget::new(16 << 20),
            state,
            listener_audience: ListenerAudience::Internal,
            controller: None,
        }
    }

    /// Passes `command` to `processor`. Returns whether the request was deferred.
    fn is_deferred(processor: &NamesrvRequestProcessor, command: &RemotingCommand) -> bool {
        let frame = command.to_frame();
        let (serialize_type, header, body) = protocol::frame::split_frame(&frame[4..]).unwrap();
        let view = RemotingRequestView {
            header: protocol::RemotingHeaderView::parse(serialize_type, header).unwrap(),
            body,
            serialize_type,
            frame_len: frame.len(),
            received: tokio::time::Instant::now(),
            namespaced: None,
        };

        let address = "127.0.0.1:1".parse().unwrap();
        let connection = Connection::detached(address, address);
        let mut out = BytesMut::new();
        let mut connection_state = NamesrvConnectionState::default();
        processor.request(&connection, &mut connection_state, view, &mut out);

        let is_deferred = connection.take_deferral().is_some();
        assert_eq!(out.is_empty(), is_deferred);
        is_deferred
    }

    #[tokio::test]
    async fn a_large_body_is_decoded_only_if_it_is_allowed_and_there_is_memory() {
        let directory = tempfile::tempdir().unwrap();
        let mut processor = processor(directory.path());
        let small = RemotingCommand::request(request::REGISTER_BROKER).with_body("{}");
        let compressed = small.clone().with_ext("compressed", "true");
        let large = small.clone().json_body(&vec![[0]; 1_000]);
        let requests = [small, compressed, large];
        let deferrals = |processor: &NamesrvRequestProcessor| {
            let commands = requests.each_ref();
            commands.map(|command| is_deferred(processor, command))
        };
        assert_eq!(deferrals(&processor), [false; 3]);

        let pool = processor.memory.decoding.clone();
        let _others = pool.charge(pool.limit());
        assert_eq!(deferrals(&processor), [false, true, true]);

        // An external listener refuses registrations, so they need no memory there.
        processor.listener_audience = ListenerAudience::External("public".into());
        assert_eq!(deferrals(&processor), [false; 3]);
    }

    #[tokio::test]
    async fn pending_file_writes_are_bounded() {
        let directory = tempfile::tempdir().unwrap();
        let processor = processor(directory.path());
        let address = "127.0.0.1:1".parse().unwrap();
        let connection = Connection::detached(address, address);
        let put = RemotingCommand::request(request::PUT_KV_CONFIG)
            .with_ext("namespace", "n")
            .with_ext("key", "k");
        let large = put
            .clone()
            .with_ext("value", "x".repeat(MIN_REQUEST_WEIGHT));
        let refused = processor.put_kv(&connection, &large).unwrap();
        assert_eq!(refused.code, response::SYSTEM_BUSY);

        let small = put.with_ext("value", "v");
        assert!(processor.put_kv(&connection, &small).is_none());
    }

    #[tokio::test]
    async fn lists_are_not_built_on_the_task_of_the_connection() {
        let directory = tempfile::tempdir().unwrap();
        let processor = processor(directory.path());
        processor
            .state
            .change_kv(|tables| tables.put("n", "k", "v"));
        let address = "127.0.0.1:1".parse().unwrap();
        let connection = Connection::detached(address, address);
        let mut local = NamesrvConnectionState::default();

        for code in [
            request::GET_ALL_TOPIC_LIST_FROM_NAMESERVER,
            request::GET_TOPICS_BY_CLUSTER,
            request::GET_UNIT_TOPIC_LIST,
            request::GET_HAS_UNIT_SUB_TOPIC_LIST,
            request::GET_HAS_UNIT_SUB_UNUNIT_TOPIC_LIST,
            request::GET_KVLIST_BY_NAMESPACE,
        ] {
            let command = RemotingCommand::request(code).with_ext("namespace", "n");
            let reply = processor.process_request(&connection, &mut local, &command);
            assert!(reply.is_none(), "{code}");

            let _ = connection.take_resume_signal().unwrap().await;
            assert!(local.listing.poll(&connection).unwrap().is_success());
            assert!(!local.listing.is_pending());
        }
    }

    #[tokio::test]
    async fn no_response_to_a_client_repeats_a_long_field_of_its_request() {
        let directory = tempfile::tempdir().unwrap();
        let processor = processor(directory.path());
        let address = "127.0.0.1:1".parse().unwrap();
        let connection = Connection::detached(address, address);
        let mut local = NamesrvConnectionState::default();

        for &code in READ_ONLY {
            let mut command = RemotingCommand::request(code);
            for field in [
                "topic",
                "cluster",
                "clusterName",
                "brokerName",
                "namespace",
                "key",
            ] {
                command = command.with_ext(field, "x".repeat(2 * memory::SMALL_BYTES));
            }

            let mut reply = processor.process_request(&connection, &mut local, &command);
            if reply.is_none() {
                let _ = connection.take_resume_signal().unwrap().await;
                reply = local.listing.poll(&connection);
            }
            assert!(
                reply.unwrap().to_frame().len() < memory::SMALL_BYTES,
                "{code}"
            );
        }
    }

    #[tokio::test]
    async fn a_long_listing_waits_for_room_in_the_memory_budget() {
        let directory = tempfile::tempdir().unwrap();
        let processor = processor(directory.path());
        let address = "127.0.0.1:1".parse().unwrap();
        let connection = Connection::detached(address, address);
        let pool = &connection.memory().responses;
        let others = pool.charge(pool.limit());

        let bytes = 2 * memory::SMALL_BYTES;
        let mut listing = PendingListing::default();
        listing.start(&processor.state, &connection, move |_| {
            RemotingCommand::response(response::SUCCESS).with_body(vec![0; bytes])
        });
        let end_signal = connection.take_resume_signal().unwrap();
        while pool.waiting() == 0 {
            assert!(listing.poll(&connection).is_none());
            tokio::task::yield_now().await;
        }

        // Meanwhile, other listings are served.
        assert!(processor.state.listing_lock.try_lock().is_ok());

        drop(others);
        let _ = end_signal.await;
        let _response = listing.poll(&connection).unwrap();
        assert_eq!(pool.used(), bytes);
    }

    #[tokio::test]
    async fn kv_entries_are_served_while_the_file_is_written() {
        let directory = tempfile::tempdir().unwrap();
        let processor = processor(directory.path());
        let get = RemotingCommand::request(request::GET_KV_CONFIG)
            .with_ext("namespace", "n")
            .with_ext("key", "k");

        processor.state.change_kv(|tables| {
            tables.put("n", "k", "v")?;
            assert_eq!(processor.get_kv(&get).code, response::QUERY_NOT_FOUND);
            Ok(())
        });
        assert_eq!(processor.get_kv(&get).ext("value"), Some("v"));
    }
}
