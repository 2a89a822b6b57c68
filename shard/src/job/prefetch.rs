//! Reads, tiles and uploads the next segment's weights on a second thread, while a device works on
//! the current segment.
//!
//! The calling thread evicts from the cache and reserves device memory before its work starts, and
//! adds the weights to the cache after it. The work therefore sees the same free memory, and makes
//! the same choices, however fast the second thread is.

use super::{Backend, LoadedModel, registered_span, weight_rows};
use obelysk_protocol::circuit::Segments;
use obelysk_protocol::circuit::continued::Text;
use obelysk_protocol::transcript::HashSuite;
use std::ops::Range;
use std::panic::resume_unwind;
use std::sync::Arc;

/// The span that a device works on after the running one.
pub(crate) struct NextSpan {
    pub span: Range<usize>,
    /// Whether its witness must be computed.
    pub needs_witness: bool,
}

impl<S: HashSuite, B: Backend> LoadedModel<S, B> {
    /// Runs `work` on span `current`, and meanwhile prepares the weights and circuits of `next`.
    pub(crate) fn preparing<T>(
        &self,
        backend: &B,
        text: Text<'_>,
        current: &Range<usize>,
        next: Option<NextSpan>,
        work: impl FnOnce() -> T,
    ) -> T {
        let to_load = next.as_ref().map(|next| &next.span);
        let to_build = next.as_ref().filter(|next| next.needs_witness).and(to_load);
        let work = || self.prebuilding(backend, text, to_build, work);
        self.prefetching(
            backend,
            self.registered.segments(text.input),
            current,
            to_load,
            work,
        )
    }

    /// Loads the weights of these ranges of registered segments, up to `limit` bytes. It stops at
    /// an error, which the span reports when it runs.
    pub(crate) fn preload(
        &self,
        backend: &B,
        spans: impl Iterator<Item = Range<usize>>,
        limit: usize,
    ) {
        let mut bytes = 0;
        for span in spans {
            bytes += self.tile_bytes(&span);
            if bytes > limit || self.span_oracle(backend, span).is_err() {
                return;
            }
        }
    }

    /// Runs `work`, which may use the weights of span `current`, and meanwhile loads those of
    /// segment `next`. Nothing is loaded ahead if the backend cannot do both at once, or if the two
    /// segments do not fit in the tile cache together.
    ///
    /// A device failure on the second thread unwinds on the calling thread. Other errors are
    /// ignored here, because the next segment meets and reports them when it loads its weights.
    fn prefetching<T>(
        &self,
        backend: &B,
        segments: Segments,
        current: &Range<usize>,
        next: Option<&Range<usize>>,
        work: impl FnOnce() -> T,
    ) -> T {
        let current = registered_span(segments, current);
        let next = next.map(|next| registered_span(segments, next));
        let Some(next) = next.filter(|next| *next != current) else {
            return work();
        };
        let bytes = self.tile_bytes(&next);
        let can_prefetch = bytes > 0
            && backend.overlaps_uploads()
            && self
                .oracles
                .make_space(&next, bytes + self.tile_bytes(&current), &current);
        let Some(loader) = can_prefetch
            .then(|| backend.reserving_int8(bytes))
            .flatten()
        else {
            return work();
        };
        let load = || self.load_oracle(&loader, next.clone());
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().spawn_scoped(scope, load);
            let result = work();
            if let Ok(thread) = thread
                && let Ok(oracle) = thread.join().unwrap_or_else(|panic| resume_unwind(panic))
            {
                self.oracles.insert(next.clone(), Arc::new(oracle), bytes);
            }
            result
        })
    }

    /// Returns the size of a span's weight tiles: whole rows for each base-256 digit.
    pub(crate) fn tile_bytes(&self, segments: &Range<usize>) -> usize {
        let descriptor = &self.registered.descriptor;
        let rows: usize = weight_rows(descriptor, segments.clone()).iter().sum();
        (rows << descriptor.row_log()) * descriptor.weight_digits()
    }
}
