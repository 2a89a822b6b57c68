//! Lists the nodes that can [rerun](crate::generation::rerun) a model's stages, and sends them
//! their passes.

use std::time::{Duration, Instant};

use obelysk_net::identity::{Id, NodeKeyId};
use obelysk_net::service::stages::ToNode;

use super::Deployment;
use crate::generation::host::{Host, Hosts};
use crate::generation::ids::HostId;
use crate::generation::rerun::comparison::RerunPass;

impl Deployment {
    /// Returns the nodes that can rerun a text of this many rows. A witness may stand in for every
    /// stage, so it needs memory for the text in all segments.
    pub(in crate::generation) fn witnesses(
        &self,
        rows: usize,
        hosts: &Hosts,
    ) -> Vec<(HostId, NodeKeyId)> {
        let segments = 0..self.shape.segment_count();
        let is_able = |(id, host): &(&HostId, &Host)| {
            self.shape.rows_within(&segments, host.sequence_bytes) >= rows + self.shape.state_rows()
                && !host.is_draining
                && self.layout.is_usable(**id, hosts)
        };
        let able = hosts.iter().filter(is_able);
        able.map(|(id, host)| (*id, host.caller.key)).collect()
    }

    /// Sends a witness its pass, and returns the time by which it must answer.
    pub(in crate::generation) fn send_rerun(
        &self,
        host: &Host,
        number: u64,
        pass: RerunPass,
        stall: Duration,
    ) -> Instant {
        let timeout = self.segment_timeout(stall) * pass.segments.len() as u32;
        let granted = self.shape.whole_groups(&pass.segments);
        host.caller.grants.grant_segments(self.model, granted);
        let frame = ToNode::Rerun {
            model: Id(self.model),
            pass: number,
            segments: pass.segments,
            chunk: pass.chunk,
        };
        host.send(frame, pass.payload);
        Instant::now() + timeout
    }
}
