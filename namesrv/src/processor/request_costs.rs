//! States, for every request code, what bounds the request's work on its connection's task. The
//! test fails if the name server serves a code that has no row here.

use protocol::request_code::*;

use super::*;

/// The quantity with which a request's work on its connection's task may grow. That work must never
/// grow with the number of topics or routes in the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CostBound {
    /// The request needs a fixed number of look-ups.
    Constant,
    /// The work grows with the number of brokers, which `maxBrokers` limits.
    Brokers,
    /// The work grows with the request, whose size is limited, and with the number of brokers.
    Request,
    /// Another thread does the work, and locks the route table for one slice at a time.
    OtherThread,
    /// The controller serves the request. Its table has no topics.
    Controller,
}

const COST_BOUNDS: &[(CostBound, &[i32])] = &[
    (
        CostBound::Constant,
        &[
            BROKER_HEARTBEAT,
            GET_KV_CONFIG,
            GET_NAMESRV_CONFIG,
            // The request is only queued. Another task updates the routes in slices.
            UNREGISTER_BROKER,
        ],
    ),
    (
        CostBound::Brokers,
        &[
            DELETE_TOPIC_IN_NAMESRV,
            GET_BROKER_CLUSTER_INFO,
            GET_BROKER_MEMBER_GROUP,
            GET_ROUTEINFO_BY_TOPIC,
            GET_SYSTEM_TOPIC_LIST_FROM_NS,
        ],
    ),
    (
        CostBound::Request,
        &[
            QUERY_DATA_VERSION,
            // "Limitations" in docs/memory.md lists the cases in which a registration costs more.
            REGISTER_BROKER,
            REGISTER_TOPIC_IN_NAMESRV,
        ],
    ),
    (
        CostBound::OtherThread,
        &[
            ADD_WRITE_PERM_OF_BROKER,
            DELETE_KV_CONFIG,
            GET_ALL_TOPIC_LIST_FROM_NAMESERVER,
            GET_HAS_UNIT_SUB_TOPIC_LIST,
            GET_HAS_UNIT_SUB_UNUNIT_TOPIC_LIST,
            GET_KVLIST_BY_NAMESPACE,
            GET_TOPICS_BY_CLUSTER,
            GET_UNIT_TOPIC_LIST,
            PUT_KV_CONFIG,
            UPDATE_NAMESRV_CONFIG,
            WIPE_WRITE_PERM_OF_BROKER,
        ],
    ),
    (
        CostBound::Controller,
        &[
            CLEAN_BROKER_DATA,
            CONTROLLER_ELECT_MASTER,
            CONTROLLER_GET_METADATA_INFO,
            CONTROLLER_GET_REPLICA_INFO,
            CONTROLLER_GET_SYNC_STATE_DATA,
            CONTROLLER_GROUP_STATUS,
        ],
    ),
];

#[tokio::test]
async fn every_request_code_has_a_cost_bound_and_runs_where_that_bound_says() {
    let directory = tempfile::tempdir().unwrap();
    let mut processor = tests::processor(directory.path());
    processor.pending_write_permits = Arc::new(Semaphore::new(MAX_PENDING_WRITE_BYTES));
    processor.state.config.store(Arc::new(NamesrvConfig {
        config_store_path: directory.path().join("namesrv.conf"),
        ..NamesrvConfig::default()
    }));
    let address = "127.0.0.1:1".parse().unwrap();

    for code in (0..1 << 20).filter(|code| name(*code) != "UNKNOWN") {
        let code_name = name(code);
        let row = COST_BOUNDS.iter().find(|(_, codes)| codes.contains(&code));
        let bound = row.map(|(bound, _)| *bound);
        if is_admin_request(code) {
            assert_eq!(bound, Some(CostBound::Controller), "{code_name}");
            continue;
        }

        let mut command = RemotingCommand::request(code);
        for field in ["brokerName", "namespace", "key", "value"] {
            command = command.with_ext(field, "x");
        }
        let connection = Connection::detached(address, address);
        let mut connection_state = NamesrvConnectionState::default();
        let reply = processor.process_request(&connection, &mut connection_state, &command);

        let reply_code = reply.map(|reply| reply.code);
        let is_served = reply_code != Some(response::REQUEST_CODE_NOT_SUPPORTED);
        assert_eq!(is_served, bound.is_some(), "{code_name}");
        let needs_other_thread = bound == Some(CostBound::OtherThread);
        assert_eq!(reply_code.is_none(), needs_other_thread, "{code_name}");
    }
}
