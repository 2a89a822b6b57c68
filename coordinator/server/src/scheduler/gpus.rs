//! Applies what GPU nodes report, and turns the first quarantine of each into a
//! [retest](crate::calibration::retests).

use std::time::Instant;

use obelysk_coordinator_core::{Effect, Fact, JobEvent, NodeId};
use obelysk_net::identity::NodeKeyId;
use obelysk_wire::{MAX_TEXT_BYTES, Message, Refused};

use super::Scheduler;
use super::membership::{NodeRecord, display_name};
use crate::calibration::retests::{self, Retest};
use crate::commands::GpuCommand;
use crate::records::log_entries;
use crate::replies::clip;

/// The time of a layer on a GPU that has not measured it. It is
/// the estimate for an RTX 4090.
const ASSUMED_LAYER_US: u64 = 180_000;

impl Retest {
    /// Describes the retest to an operator.
    pub(super) fn describe(&self) -> String {
        let state = if self.has_passed {
            "passed a test of its GPU, and the next wrong result quarantines it; the first was"
        } else {
            "gets no work until it has passed a test of its GPU, because of"
        };
        clip(format!("{state} {}", self.reason), MAX_TEXT_BYTES)
    }
}

impl Scheduler {
    pub(super) fn handle_gpu_command(&mut self, command: GpuCommand) {
        match command {
            GpuCommand::Report { key, report } => {
                if let Some(node) = self.roster.number(key)
                    && let Some(record) = self.nodes.get_mut(&node)
                {
                    record.gpu = Some(report);
                    self.rate_gpu(node);
                }
            }
            GpuCommand::RetestFailed { key, reason } => self.fail_retest(key, reason),
        }
    }

    /// Sets a node's speed from what its current process has announced.
    pub(super) fn rate_gpu(&mut self, node: NodeId) {
        let layer_us = self.nodes.get(&node).and_then(|record| match record.gpu {
            Some(gpu) => (!gpu.is_lost).then(|| gpu.layer_us.unwrap_or(ASSUMED_LAYER_US)),
            None => (record.offer.gpu_bytes > 0).then_some(ASSUMED_LAYER_US),
        });
        self.state.set_gpu_speed(node, layer_us);
    }

    /// Keeps out the nodes whose retests an earlier leader left open.
    pub(super) fn restore_retests(&mut self) {
        let recorded = self.records.lock().all::<Retest>();
        for (key, retest) in recorded {
            if !retest.has_passed
                && let Some(node) = key
                    .parse()
                    .ok()
                    .and_then(|key| self.roster.get_or_insert(key))
            {
                self.state.restore_quarantine(node);
                let record = self.nodes.entry(node);
                record.or_insert_with(|| NodeRecord::new([0; 32])).retest = Some(retest);
            }
        }
    }

    /// Grants a retest to each node that these effects quarantine, if it may have one.
    pub(super) fn grant_retests(&mut self, effects: &mut [Effect]) {
        for effect in effects {
            match effect {
                Effect::Record(Fact::Quarantined { node, reason }) if self.may_retest(*node) => {
                    let retest = Retest {
                        reason: clip(reason.clone(), MAX_TEXT_BYTES),
                        has_passed: false,
                    };
                    if let Some(record) = self.nodes.get_mut(node) {
                        record.retest = Some(retest);
                    }
                }
                Effect::Notify {
                    event: JobEvent::Quarantined { node, reason },
                    ..
                } if self.open_retest(*node).is_some() => {
                    reason.push_str("; it may return if it passes a test of its GPU");
                }
                _ => {}
            }
        }
    }

    fn may_retest(&self, node: NodeId) -> bool {
        let Some((record, key)) = self.nodes.get(&node).zip(self.roster.key(node)) else {
            return false;
        };
        record.gpu.is_some_and(|gpu| !gpu.is_lost)
            && record.retest.is_none()
            && (self.checker.trial(0))
                .is_some_and(|trial| record.offer.models.contains(&trial.model))
            && retests::can_grant(&self.records, &self.admissions, key)
    }

    /// Returns the retest that a node has yet to pass.
    pub(super) fn open_retest(&self, node: NodeId) -> Option<&Retest> {
        self.nodes.get(&node)?.open_retest()
    }

    /// Returns the log entries that take the place of a quarantine, if it has become a retest. They
    /// are thus committed with the retraction of the node's results, and before the node is told.
    pub(super) fn retest_entries(&self, fact: &Fact) -> Option<Vec<Vec<u8>>> {
        let Fact::Quarantined { node, .. } = fact else {
            return None;
        };
        log_entries(
            &self.roster.key(*node)?.to_string(),
            self.open_retest(*node)?,
        )
    }

    /// Disconnects a node, which is tested when it connects again.
    pub(super) fn request_retest(&mut self, node: NodeId, reason: String) {
        let name = display_name(&self.nodes, node);
        tracing::error!(%node, name, reason, "a GPU node gave a wrong result, and is tested again");
        self.observer.metrics.count_retest("requested");
        self.send(
            node,
            Message::Refused(Refused {
                retry: true,
                reason,
            }),
        );
        if let Some(record) = self.nodes.get_mut(&node) {
            record.session = None;
        }
    }

    /// Updates a joining node's retest from the records, and lifts its quarantine if it has passed.
    /// Returns whether it did.
    pub(super) fn conclude_retest(&mut self, key: NodeKeyId, node: NodeId) -> bool {
        let recorded = retests::find(&self.records, key).filter(|retest| retest.has_passed);
        let Some((retest, record)) = recorded.zip(self.nodes.get_mut(&node)) else {
            return false;
        };
        let was_open = record.open_retest().is_some();
        record.retest = Some(retest);
        if was_open {
            record.readmitted_at = Some(Instant::now());
            self.state.lift_quarantine(node);
            self.observer.metrics.count_retest("passed");
            let name = display_name(&self.nodes, node);
            tracing::warn!(%node, name, "passed the test of its GPU, and gets work again");
        }
        was_open
    }

    /// Makes a node's quarantine permanent.
    fn fail_retest(&mut self, key: NodeKeyId, reason: String) {
        let Some(node) = self.roster.number(key) else {
            return;
        };
        self.observer.metrics.count_retest("failed");
        // Banned, the node has no open retest, so the new quarantine reaches the log.
        self.ban(node, &reason);
        self.state.lift_quarantine(node);
        let effects = self.state.quarantine_node(node, reason);
        self.enqueue(effects);
    }
}
