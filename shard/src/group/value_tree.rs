//! Builds a joint tree of values where the values are: on a GPU, or else on the CPU. The builder
//! takes the spans in order, so it is passed from each span's device to the next, like the hidden
//! state.

use super::pipeline::{RelayChannels, relay_channels};
use crate::kernels::{CodeShape, CommitKernels, LeafParts};
use crate::prover::commitment::CommittedValues;
use crate::prover::group_tree::{GroupTree, pruned_levels};
use crate::prover::joint_tree::{JointTree, JointTreeBuilder};
use obelysk_protocol::transcript::HashSuite;
use std::sync::mpsc::{Receiver, channel};

/// One span's part of every leaf.
pub(crate) enum SpanParts<B: CommitKernels> {
    Host(LeafParts),
    Device(B::Base),
}

impl<B: CommitKernels> SpanParts<B> {
    /// Encodes a span's values.
    pub(crate) fn of<S: HashSuite>(backend: &B, values: &CommittedValues<B>) -> Self {
        let _span = tracing::info_span!("encode").entered();
        let on_host = || Self::Host(values.leaf_parts::<S>(backend));
        values
            .resident_parts::<S>(backend)
            .map_or_else(on_host, Self::Device)
    }
}

/// An unfinished tree of values. All backends that add to it must have the same kernels.
pub(crate) struct ValueTreeBuilder<B: CommitKernels> {
    log_n: u32,
    part_count: usize,
    absorbed: usize,
    /// The hash states from the first part on, unless the backend hashes the tree.
    on_host: Option<JointTreeBuilder>,
    /// The backend's hash states, from the first part on.
    on_device: Option<B::Base>,
    /// The finished tree, if all spans were added at once.
    group_tree: Option<GroupTree>,
}

impl<B: CommitKernels> ValueTreeBuilder<B> {
    /// Starts a tree of `2^log_n` leaves over `part_count` spans.
    pub(crate) fn new(log_n: u32, part_count: usize) -> Self {
        Self {
            log_n,
            part_count,
            absorbed: 0,
            on_host: None,
            group_tree: None,
            on_device: None,
        }
    }

    /// Starts a tree with one part for each oracle, and adds them all. There must be at least one.
    pub(super) fn from_oracles<S: HashSuite>(
        backend: &B,
        code: CodeShape,
        oracles: impl ExactSizeIterator<Item = CommittedValues<B>> + Clone,
    ) -> Self {
        let _span = tracing::info_span!("encode").entered();
        let mut builder = Self::new(code.log_n(), oracles.len());
        // The CPU hashes all oracles in one pass. A GPU holds one at a time.
        if backend.own_memory().is_none() {
            let oracles: Vec<_> = oracles.clone().collect();
            let rows: Vec<_> = oracles.iter().map(CommittedValues::values).collect();
            let tree = backend.pruned_joint_tree::<S>(&rows, code);
            builder.group_tree = tree.map(|it| GroupTree::from_upper(JointTree::in_memory(it)));
        }
        if builder.group_tree.is_none() {
            for oracle in oracles {
                builder.push::<S>(backend, SpanParts::of::<S>(backend, &oracle));
            }
        }
        builder
    }

    /// Adds the next span, whose parts `backend` has computed.
    pub(crate) fn push<S: HashSuite>(&mut self, backend: &B, parts: SpanParts<B>) {
        let _span = tracing::info_span!("encode").entered();
        match (parts, backend.joint_tree_kernels::<S>()) {
            (SpanParts::Host(parts), None) if self.on_device.is_none() => {
                let start = || JointTreeBuilder::new::<S>(self.log_n, self.part_count);
                self.on_host.get_or_insert_with(start).push(parts);
            }
            (SpanParts::Device(parts), Some(kernels)) if self.on_host.is_none() => {
                let states = self.on_device.take();
                self.on_device =
                    Some(kernels.absorb(states, parts, self.absorbed, self.part_count));
            }
            _ => unreachable!("the backends of one tree have the same kernels"),
        }
        self.absorbed += 1;
    }

    /// Returns the whole tree. `backend` should be the one that added the last span.
    pub(crate) fn finish<S: HashSuite>(self, backend: &B) -> JointTree {
        let _span = tracing::info_span!("encode").entered();
        match self.on_host {
            Some(builder) => builder.finish(),
            None => self.download::<S>(backend, 0),
        }
    }

    /// Like [`Self::finish`], without the lowest levels, which never leave a GPU.
    pub(crate) fn finish_group<S: HashSuite>(self, backend: &B) -> GroupTree {
        let _span = tracing::info_span!("encode").entered();
        if let Some(tree) = self.group_tree {
            return tree;
        }
        let level = pruned_levels(self.log_n);
        match self.on_host {
            Some(builder) => builder.finish_group(),
            None => GroupTree::from_upper(self.download::<S>(backend, level)),
        }
    }

    /// Like [`Self::finish_group`], for a tree that only this proof reads, and that may therefore
    /// stay on the GPU.
    pub(crate) fn finish_resident<S: HashSuite>(self, backend: &B) -> GroupTree {
        let states = self.on_device.as_ref();
        let resident = tracing::info_span!("encode").in_scope(|| {
            let states = states.filter(|_| self.absorbed == self.part_count)?;
            let kernels = backend.joint_tree_kernels::<S>()?;
            let upper = kernels.resident_from(states, pruned_levels(self.log_n))?;
            Some(GroupTree::from_resident(upper, self.log_n))
        });
        resident.unwrap_or_else(|| self.finish_group::<S>(backend))
    }

    fn download<S: HashSuite>(self, backend: &B, level: u32) -> JointTree {
        let states = self.on_device.filter(|_| self.absorbed == self.part_count);
        states
            .zip(backend.joint_tree_kernels::<S>())
            .and_then(|(states, kernels)| JointTree::from_nodes(kernels.nodes_from(states, level)))
            .expect("every span was added to the tree")
    }
}

/// One device's access to the builder: the channels of its remaining segments.
pub(crate) struct ValueTreeRelay<B: CommitKernels> {
    channels: std::vec::IntoIter<RelayChannels<ValueTreeBuilder<B>>>,
}

impl<B: CommitKernels> ValueTreeRelay<B> {
    /// Creates the relay of every device for a tree of `2^log_n` leaves, and the receiver that gets
    /// the builder after the last segment.
    pub(crate) fn for_devices(
        log_n: u32,
        segments: usize,
        devices: usize,
    ) -> (Vec<Self>, Receiver<ValueTreeBuilder<B>>) {
        let (to_first, first) = channel();
        let (from_last, filled) = channel();
        let _ = to_first.send(ValueTreeBuilder::new(log_n, segments));
        let mut channels = relay_channels(devices, segments);
        let last = segments - 1;
        channels[0][0].0 = first;
        channels[last % devices][last / devices].1 = from_last;
        let relay = |channels: Vec<_>| Self {
            channels: channels.into_iter(),
        };
        (channels.into_iter().map(relay).collect(), filled)
    }

    /// Builds a group's tree from the rows of all its spans, which takes far less memory than adding
    /// them in turn. Returns `false` and changes nothing if the backend cannot.
    pub(crate) fn add_all<S: HashSuite>(
        &self,
        backend: &B,
        spans: &[&B::Base],
        code: CodeShape,
    ) -> bool {
        let _span = tracing::info_span!("encode").entered();
        let Some(tree) = backend.pruned_joint_tree::<S>(spans, code) else {
            return false;
        };
        let builder = ValueTreeBuilder {
            group_tree: Some(GroupTree::from_upper(JointTree::in_memory(tree))),
            ..ValueTreeBuilder::new(code.log_n(), spans.len())
        };
        let last = self.channels.as_slice().last();
        last.is_some_and(|(_, finished)| finished.send(builder).is_ok())
    }

    /// Adds the parts of this device's next segment, once all earlier segments are in the tree.
    /// Returns `false` if the device of an earlier segment has failed.
    pub(crate) fn add<S: HashSuite>(&mut self, backend: &B, values: &CommittedValues<B>) -> bool {
        let parts = SpanParts::of::<S>(backend, values);
        let Some((previous, next)) = self.channels.next() else {
            return false;
        };
        let Ok(mut builder) = previous.recv() else {
            return false;
        };
        builder.push::<S>(backend, parts);
        // The receiver is gone only if its device has failed, and that device reports why.
        let _ = next.send(builder);
        true
    }
}
