//! Constrains the latents of multi-head latent attention (DeepSeek-AI, arXiv:2405.04434): a
//! projection in three parts, two of which are normalised.

use super::super::builder::Builder;
use super::super::descriptor::{FeatureMatrix, Int16Model, Latents, LayerFeatures};
use super::super::segment::Factor;
use super::super::shape::{Logical, tiled};
use super::features::DeclaredLayer;
use super::projection::Projection;
use super::{Context, MAX_BLOCKS, claim_input, qk_norm};

/// Checks the sizes of a layer's latents, if it has any.
pub(super) fn check(model: &Int16Model, features: &LayerFeatures) -> Result<(), &'static str> {
    let Some(latents) = features.latents else {
        return Ok(());
    };
    let blocks = latents.blocks();
    let is_valid = latents
        .channels
        .iter()
        .all(|n| (1..=Latents::MAX_CHANNELS).contains(n))
        && blocks.count <= MAX_BLOCKS
        && tiled(&[1 << blocks.log, latents.width()], model.tile_k_log)
        && tiled(&[1 << blocks.log], model.tile_n_log);
    if is_valid {
        Ok(())
    } else {
        Err("a part of the latents is empty, too large or not whole tiles, or has too many blocks")
    }
}

/// Adds the latents of each token block, whose normalised stream is in `u`, and returns the claims
/// on them. Returns `None` for a layer without latents.
pub(super) fn build(
    builder: &mut Builder,
    context: &Context<'_>,
    layer: &DeclaredLayer<'_>,
    u: &[Factor],
) -> Option<Vec<Factor>> {
    let latents = layer.spec.features.latents?;
    let mut matrices = layer.blocks(FeatureMatrix::Latent).map(|block| block.index);
    let mut joined = vec![Vec::new(); u.len()];
    for (part, name) in Latents::NAMES.into_iter().enumerate() {
        let shape = latents.norm_shape(part);
        let own = matrices.by_ref().take(shape.blocks.count).collect();
        let projection = Projection::declared(context.model.width as usize, shape.blocks, own);
        let mut columns = projection.project_all(builder, name, u);
        if let Some(&eps) = latents.eps.get(part) {
            columns = qk_norm::apply(builder, name, shape, eps, None, &columns);
        }
        for (joined, columns) in joined.iter_mut().zip(columns) {
            joined.extend(columns);
        }
    }
    // The parts have blocks of one size, so a single claim covers them all.
    let claim = |(t, blocks)| {
        let all = Logical {
            blocks,
            lo: context.tokens.log + latents.blocks().log,
            hi: latents.blocks().hi(),
        };
        claim_input(builder, &format!("latents.{t}"), &all)
    };
    Some(joined.into_iter().enumerate().map(claim).collect())
}
