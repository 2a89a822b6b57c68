//! Builds the joint tree of values on several devices. Its builder takes the segments in order, so
//! it is passed from each segment's device to the next, like the hidden state.

use super::pipeline::{SegmentChannels, segment_channels};
use crate::kernels::LeafParts;
use crate::prover::joint_tree::JointTreeBuilder;
use obelysk_protocol::transcript::HashSuite;
use obelysk_protocol::verifier::registered::Registered;
use std::sync::mpsc::{Receiver, channel};

/// One device's access to the builder: the channels of its remaining segments.
pub(super) struct ValueTreeRelay {
    channels: std::vec::IntoIter<SegmentChannels<JointTreeBuilder>>,
}

impl ValueTreeRelay {
    /// Creates the relay of every device, and the receiver that gets the builder after the last
    /// segment. If the registration is not joint, there are no relays and nothing arrives.
    pub fn for_devices<S: HashSuite>(
        registered: &Registered,
        segments: usize,
        devices: usize,
    ) -> (Vec<Option<Self>>, Receiver<JointTreeBuilder>) {
        let (to_first, first) = channel();
        let (from_last, filled) = channel();
        if !registered.is_joint() {
            return ((0..devices).map(|_| None).collect(), filled);
        }
        let _ = to_first.send(JointTreeBuilder::new::<S>(
            registered.opening().log_n(),
            segments,
        ));
        let mut channels = segment_channels(devices, segments);
        let last = segments - 1;
        channels[0][0].0 = first;
        channels[last % devices][last / devices].1 = from_last;
        let relay = |channels: Vec<_>| {
            Some(Self {
                channels: channels.into_iter(),
            })
        };
        (channels.into_iter().map(relay).collect(), filled)
    }

    /// Adds the parts of this device's next segment, once all earlier segments are in the tree.
    /// Returns `false` if the device of an earlier segment has failed.
    pub fn add(&mut self, parts: LeafParts) -> bool {
        let Some((previous, next)) = self.channels.next() else {
            return false;
        };
        let Ok(mut builder) = previous.recv() else {
            return false;
        };
        tracing::info_span!("encode").in_scope(|| builder.push(parts));
        // The receiver is gone only if its device has failed, and that device reports why.
        let _ = next.send(builder);
        true
    }
}
