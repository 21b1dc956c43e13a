//! Changes the members of dledger groups: asks the leader for one change at a time, until the
//! members are those of the manifest.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use admin::AdminClient;
use futures::future::join_all;
use operator_core::plan::MembershipChange;
use protocol::body::{DLedgerMember, DLedgerState, DLedgerStatus};

use super::plan::LocalPod;
use super::roles::admin;

/// Pause between two checks of a group that is not yet as requested.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The next step for a group.
#[derive(Debug, PartialEq, Eq)]
enum MembershipAction {
    Nothing,
    Wait(String),
    Ask(MembershipChange),
}

/// Waits until a group has exactly the wanted members (`host:port` by id) and all of them may vote.
/// `pods` are the running pods; `tell` is called with the reason for waiting.
pub(crate) async fn converge(
    pods: &[Arc<LocalPod>],
    wanted: &BTreeMap<String, String>,
    mut tell: impl FnMut(&str),
) {
    let one = pods.first().map(|pod| pod.address.to_string());
    let admin = admin(&one.unwrap_or_default());
    loop {
        let waits = match leader(&admin, pods).await {
            None => "the group has no leader".to_owned(),
            Some((leader, status)) => match next_action(&status, wanted) {
                MembershipAction::Nothing => return,
                MembershipAction::Wait(why) => why,
                MembershipAction::Ask(change) => match request_change(&admin, &leader, &change)
                    .await
                {
                    Ok(()) => format!("{leader} {change}"),
                    Err(e) => format!("{leader} has not changed the members yet ({change}): {e}"),
                },
            },
        };
        tell(&waits);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The leader's address and report. If two members believe that they are leader, the one with the
/// later term is right.
async fn leader(admin: &AdminClient, pods: &[Arc<LocalPod>]) -> Option<(String, DLedgerStatus)> {
    let asked = pods.iter().map(async |pod| {
        let address = pod.address.to_string();
        let status = admin.dledger_status(&address).await.ok()?;
        (status.state == DLedgerState::Leader).then_some((address, status))
    });
    let leaders = join_all(asked).await.into_iter().flatten();
    leaders.max_by_key(|(_, status)| status.term)
}

async fn request_change(
    admin: &AdminClient,
    leader: &str,
    change: &MembershipChange,
) -> admin::Result<()> {
    match change {
        MembershipChange::Transfer { to } => {
            admin.dledger_transfer_leadership(leader, Some(to)).await
        }
        MembershipChange::Add { id, address } => {
            admin.dledger_add_member(leader, id, address).await
        }
        MembershipChange::Remove { id } => admin.dledger_remove_member(leader, id).await,
    }
}

fn counts(member: &DLedgerMember) -> bool {
    member.voter && member.recently_active && member.sure
}

/// The next step towards the wanted members. A member is added only while all others are healthy,
/// and none is removed that the group needs for its majority.
fn next_action(status: &DLedgerStatus, wanted: &BTreeMap<String, String>) -> MembershipAction {
    let members = &status.members;
    let is_wanted = |member: &&DLedgerMember| wanted.contains_key(&member.id);
    if let Some(learner) = members.iter().filter(is_wanted).find(|m| !m.voter) {
        return MembershipAction::Wait(format!("{} copies the log", learner.id));
    }
    let missing = wanted
        .iter()
        .find(|(id, _)| members.iter().all(|m| m.id != **id));
    if let Some((id, address)) = missing {
        return match members.iter().find(|m| !counts(m)) {
            Some(away) => {
                MembershipAction::Wait(format!("{id} joins when {} has caught up", away.id))
            }
            None => MembershipAction::Ask(MembershipChange::Add {
                id: id.clone(),
                address: address.clone(),
            }),
        };
    }
    let Some(goes) = members.iter().rfind(|m| !is_wanted(m)) else {
        return MembershipAction::Nothing;
    };
    let others = || members.iter().filter(|m| m.id != goes.id);
    let voters = others().filter(|m| m.voter).count();
    let (left, needed) = (others().filter(|m| counts(m)).count(), voters / 2 + 1);
    if left < needed {
        return MembershipAction::Wait(format!(
            "{} is not removed: {left} of the {voters} other members are up and caught up, and {needed} are needed",
            goes.id
        ));
    }
    if goes.id != status.leader_id {
        return MembershipAction::Ask(MembershipChange::Remove {
            id: goes.id.clone(),
        });
    }
    match members.iter().filter(is_wanted).find(|m| counts(m)) {
        Some(heir) => MembershipAction::Ask(MembershipChange::Transfer {
            to: heir.id.clone(),
        }),
        None => MembershipAction::Wait(format!("nobody can take over from {}", goes.id)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(leader: &str, members: &[&str]) -> DLedgerStatus {
        DLedgerStatus {
            leader_id: leader.to_owned(),
            members: members
                .iter()
                .map(|id| DLedgerMember {
                    id: (*id).to_owned(),
                    voter: true,
                    recently_active: true,
                    sure: true,
                    ..DLedgerMember::default()
                })
                .collect(),
            ..DLedgerStatus::default()
        }
    }

    fn wanted(ids: &[&str]) -> BTreeMap<String, String> {
        ids.iter()
            .map(|id| ((*id).to_owned(), format!("{id}-host:40911")))
            .collect()
    }

    const THREE: [&str; 3] = ["n0", "n1", "n2"];
    const FIVE: [&str; 5] = ["n0", "n1", "n2", "n3", "n4"];

    #[test]
    fn members_join_one_by_one_and_only_a_whole_group_grows() {
        let add = |id: &str| {
            MembershipAction::Ask(MembershipChange::Add {
                id: id.to_owned(),
                address: format!("{id}-host:40911"),
            })
        };
        assert_eq!(
            next_action(&status("n1", &THREE), &wanted(&FIVE)),
            add("n3")
        );
        let mut four = status("n1", &FIVE[..4]);
        assert_eq!(next_action(&four, &wanted(&FIVE)), add("n4"));
        four.members[3].voter = false;
        assert_eq!(
            next_action(&four, &wanted(&FIVE)),
            MembershipAction::Wait("n3 copies the log".to_owned())
        );
        let mut short = status("n1", &THREE);
        short.members[2].recently_active = false;
        assert_eq!(
            next_action(&short, &wanted(&FIVE)),
            MembershipAction::Wait("n3 joins when n2 has caught up".to_owned())
        );
        assert_eq!(
            next_action(&status("n1", &FIVE), &wanted(&FIVE)),
            MembershipAction::Nothing
        );
    }

    #[test]
    fn members_go_from_the_top_after_they_handed_over_and_never_against_the_majority() {
        let remove = MembershipAction::Ask(MembershipChange::Remove {
            id: "n4".to_owned(),
        });
        assert_eq!(next_action(&status("n3", &FIVE), &wanted(&THREE)), remove);
        let mut leads = status("n4", &FIVE);
        leads.members[0].sure = false;
        let transfer = MembershipAction::Ask(MembershipChange::Transfer {
            to: "n1".to_owned(),
        });
        assert_eq!(next_action(&leads, &wanted(&THREE)), transfer);
        let mut short = status("n0", &FIVE);
        for member in &mut short.members[2..4] {
            member.recently_active = false;
        }
        assert_eq!(
            next_action(&short, &wanted(&THREE)),
            MembershipAction::Wait("n4 is not removed: 2 of the 4 other members are up and caught up, and 3 are needed".to_owned())
        );
    }
}
