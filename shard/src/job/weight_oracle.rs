//! Gives the opening access to a span's weights: in their matrices if the backend can read them
//! there, and otherwise in a tiled copy.

use super::span::{SpanWeights, weight_rows};
use super::{Backend, JobError, LoadedModel};
use crate::group::settings::PipelineSettings;
use crate::kernels::CommitKernels;
use crate::kernels::tiles::{MIN_TILE_K_LOG, TileKernels, TileRows};
use crate::prover::commitment::{Oracle, RegisteredOracle, RegisteredWords};
use crate::registration::{RegisterError, code_shape};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::field::{M31, QM31};
use obelysk_protocol::transcript::{Digest, HashSuite};
use std::ops::Range;
use std::sync::Arc;

/// Keeps a span's weights in memory while they are opened.
pub(super) enum WeightOracle<'a, B: CommitKernels> {
    InPlace(MatrixOracle<'a, B>),
    Tiled(Arc<Option<RegisteredOracle<B>>>),
}

impl<B: CommitKernels> WeightOracle<'_, B> {
    /// Returns the oracle, or `None` for a segment without matrices.
    pub(crate) fn get(&self) -> Option<&dyn Oracle<B>> {
        match self {
            Self::InPlace(oracle) => Some(oracle),
            Self::Tiled(oracle) => Some(oracle.as_ref().as_ref()?),
        }
    }
}

impl<S: HashSuite, B: Backend> LoadedModel<S, B> {
    /// Returns the backend's kernels for weights in place, if they suit this model.
    fn tile_kernels<'a>(
        &self,
        backend: &'a B,
    ) -> Option<&'a dyn TileKernels<<B as CommitKernels>::Ext>> {
        let descriptor = &self.registered.descriptor;
        backend.tile_kernels().filter(|_| {
            PipelineSettings::of(&self.registered).opens_in_place
                && descriptor.int16().is_some()
                && usize::from(descriptor.tile_k_log()) >= MIN_TILE_K_LOG
        })
    }

    /// Loads the weights of these segments of the registration for an opening.
    pub(super) fn weight_oracle<'a>(
        &'a self,
        backend: &'a B,
        segments: Range<usize>,
    ) -> Result<WeightOracle<'a, B>, JobError> {
        let root = self.registered.weight_root(segments.start);
        let Some((kernels, root)) = self.tile_kernels(backend).zip(root) else {
            return self.span_oracle(backend, segments).map(WeightOracle::Tiled);
        };
        let descriptor = &self.registered.descriptor;
        Ok(WeightOracle::InPlace(MatrixOracle {
            kernels,
            descriptor,
            rows: weight_rows(descriptor, segments.clone()).iter().sum(),
            weights: SpanWeights::read(&*self.model, segments).map_err(RegisterError::from)?,
            root,
        }))
    }

    /// Returns the file of [`Self::weight_oracle`], if it has one.
    pub(super) fn weight_file(
        &self,
        backend: &B,
        segments: Range<usize>,
    ) -> Result<Option<RegisteredWords>, JobError> {
        if self.tile_kernels(backend).is_some() {
            return Ok(None);
        }
        let oracle = self.span_oracle(backend, segments)?;
        Ok((*oracle).as_ref().map(|oracle| oracle.words().clone()))
    }
}

/// Weights that are committed in a group's tree, and read from their matrices.
pub(super) struct MatrixOracle<'a, B: CommitKernels> {
    kernels: &'a dyn TileKernels<B::Ext>,
    descriptor: &'a Descriptor,
    weights: SpanWeights<'a>,
    rows: usize,
    root: Digest,
}

impl<B: CommitKernels> MatrixOracle<'_, B> {
    fn tiles(&self) -> TileRows<'_> {
        TileRows::new(self.descriptor, &self.weights.matrices())
    }
}

impl<B: CommitKernels> Oracle<B> for MatrixOracle<'_, B> {
    fn rows(&self) -> usize {
        self.rows
    }

    fn root(&self) -> Digest {
        self.root
    }

    fn partials(&self, _: &B, point: &[QM31]) -> Vec<QM31> {
        let _span = tracing::info_span!("open.partials").entered();
        self.kernels.partials(&self.tiles(), point)
    }

    fn combine(&self, _: &B, coefficients: &[QM31]) -> B::Ext {
        let _span = tracing::info_span!("open.combine").entered();
        self.kernels.combine(&self.tiles(), coefficients)
    }

    fn leaves(&self, _: &B, positions: &[usize]) -> Vec<M31> {
        let _span = tracing::info_span!("open.leaves").entered();
        self.kernels
            .symbols(&self.tiles(), code_shape(self.descriptor), positions)
    }

    fn nodes(&self, _: &B, _: &[(u32, usize)]) -> Vec<Digest> {
        // The group's tree supplies the paths.
        Vec::new()
    }
}
