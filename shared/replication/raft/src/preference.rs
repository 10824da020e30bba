//! Returns the leadership to the preferred node. See docs/design/cluster.md#a-preferred-leader.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::admin::Admin;
use crate::transport::{KEEPALIVE_INTERVAL, Proposer};

/// The preferred node must have been healthy for this long before it gets the lead.
const MIN_HEALTHY_TIME: Duration = Duration::from_secs(5);
/// That time doubles with each transfer, up to this limit. It is reset after twice this time.
const MAX_HEALTHY_TIME: Duration = Duration::from_secs(160);

/// Delays the transfers to a node that keeps losing the lead.
#[derive(Default)]
struct Hysteresis {
    /// The preferred node, and since when it has been ready to lead.
    ready: Option<(u64, Instant)>,
    /// The time of the last transfer, and for how long the node had to be ready before it.
    last_transfer: Option<(Instant, Duration)>,
}

impl Hysteresis {
    /// Takes the node that is ready `now`, and returns it if the transfer is due.
    fn observe(&mut self, candidate: Option<u64>, now: Instant) -> Option<u64> {
        self.ready.take_if(|(node, _)| Some(*node) != candidate);
        let (node, since) = *self.ready.get_or_insert((candidate?, now));
        let required = match self.last_transfer {
            Some((at, last)) if now - at < 2 * MAX_HEALTHY_TIME => MAX_HEALTHY_TIME.min(2 * last),
            _ => MIN_HEALTHY_TIME,
        };
        if now - since < required {
            return None;
        }
        self.ready = None;
        self.last_transfer = Some((now, required));
        Some(node)
    }
}

/// Runs until the node stops. A node that is itself preferred does not run this, so nodes whose
/// settings disagree cannot pass the lead back and forth.
pub(crate) async fn yield_to_preferred(admin: Arc<Admin>) {
    let mut hysteresis = Hysteresis::default();
    loop {
        sleep(KEEPALIVE_INTERVAL).await;
        let candidate = ready_candidate(&admin.proposer);
        if let Some(to) = hysteresis.observe(candidate, Instant::now()) {
            let admin = admin.clone();
            drop(spawn_blocking(move || admin.try_transfer(to)).await);
        }
    }
}

/// If this node leads, returns a preferred voter that is healthy and reaches the same nodes.
fn ready_candidate(proposer: &Proposer) -> Option<u64> {
    if !proposer.leads() {
        return None;
    }
    let links = &proposer.reachability;
    let nodes = proposer.nodes();
    let is_ready = |id: &u64| {
        let is_healthy_and_preferred = links
            .report_of(*id)
            .is_some_and(|report| report.is_preferred && report.problem.is_none());
        let mut reachable = nodes.iter().filter(|other| !other.is_unreachable);
        is_healthy_and_preferred
            && reachable.all(|other| {
                !links.is_link_down(*id, other.id) && !links.is_link_down(other.id, *id)
            })
    };
    let followers = nodes.iter().filter(|node| node.role == "follower");
    followers.map(|node| node.id).find(is_ready)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds at which the lead is transferred.
    fn transfers(seconds: u64, is_ready: impl Fn(u64) -> bool) -> Vec<u64> {
        let start = Instant::now();
        let mut hysteresis = Hysteresis::default();
        let is_transfer = |second: &u64| {
            let now = start + Duration::from_secs(*second);
            hysteresis
                .observe(is_ready(*second).then_some(1), now)
                .is_some()
        };
        (0..seconds).filter(is_transfer).collect()
    }

    #[test]
    fn a_node_that_keeps_losing_the_lead_waits_longer_each_time() {
        assert_eq!(
            transfers(700, |_| true),
            [5, 16, 37, 78, 159, 320, 481, 642]
        );
    }

    #[test]
    fn a_node_that_is_healthy_only_briefly_never_leads() {
        assert!(transfers(700, |second| second % 5 > 0).is_empty());
    }

    #[test]
    fn a_long_time_as_the_leader_resets_the_delay() {
        assert_eq!(
            transfers(410, |second| !(6..400).contains(&second)),
            [5, 405]
        );
    }
}
