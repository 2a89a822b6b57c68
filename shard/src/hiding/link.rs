//! Proves that two registrations commit to the same hidden weights. This is the prover for
//! `verifier::link`. It opens every weight commitment of both registrations once.

use super::pad_capacity::SPARE_PADS;
use super::{HidingProver, OpenedOracles, random_rows};
use crate::job::{Backend, JobError};
use crate::prover::commitment::{Oracle, RegisteredOracle};
use crate::prover::group_tree::{GroupTree, QueryPositions};
use crate::prover::joint_tree::JointTreeBuilder;
use crate::prover::masked::open_masked;
use crate::prover::opening::{grind, open_oracle};
use crate::registration::{RegisterError, code_shape, open_group_tree};
use crate::ungrouped::hiding::trees_to_link;
use obelysk_protocol::field::{QM31, eq_vector, mle_eval};
use obelysk_protocol::transcript::HashSuite;
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::hiding::max_pads;
use obelysk_protocol::verifier::link::{Link, LinkProof, verify};
use obelysk_protocol::verifier::opening::{FRESH_ROWS, MaskedClaims, OpeningError};

/// Proves that two registrations have the same weights and returns the serialised link proof. Both
/// registrations must be available locally.
///
/// # Errors
/// Returns a [`JobError`]. This includes the case that the weights differ, and the error reveals
/// nothing about them.
pub fn link<S: HashSuite, B: Backend>(
    old: &HidingProver<'_, B>,
    new: &HidingProver<'_, B>,
) -> Result<Vec<u8>, JobError> {
    let link = Link::new(old.registered, new.registered)?;
    let backend = new.backend;
    let params = new.registered.opening();
    let code = code_shape(&new.registered.descriptor);
    // The proof sends one masked value for each segment with weights, and one for random row 0.
    if link.segments.len() + 1 + SPARE_PADS as usize > max_pads(&params) {
        return Err(VerifyError::Input(
            "rows are too short for the pads of a link proof with this many segments".to_owned(),
        )
        .into());
    }
    let row_log = code.h as usize;
    let key = new.secret.link(&old.registered.id());
    // Row 1 of the random rows holds the pads, the one-time masks of the values that are sent.
    let random = random_rows(backend, &key, code.h, &[]);
    let pads: Vec<QM31> = random[1]
        .as_chunks::<4>()
        .0
        .iter()
        .map(super::keys::qm31_from_cells)
        .collect();
    let mut random_commitment =
        new.commit_rows::<S>(backend.base(random.concat()), 1 + FRESH_ROWS, &key);
    let mut joint_trees = weight_trees(old)?
        .zip(weight_trees(new)?)
        .map(|(old, new)| old.into_iter().chain(new).collect::<Vec<_>>());
    if let Some(joint_trees) = &mut joint_trees {
        let mut builder = JointTreeBuilder::new::<S>(code.log_n(), 1);
        builder.push(random_commitment.leaf_parts::<S>(backend));
        let fresh_tree = builder.finish_group();
        random_commitment.set_tree_root(fresh_tree.root());
        joint_trees.push(fresh_tree);
    }

    let mut transcript = link.transcript::<S>(&random_commitment.root());
    let mut nonces = Vec::new();
    let point = link.point(&mut transcript, |transcript| {
        nonces.push(grind(backend, transcript, params.g_fold));
        Ok(())
    })?;
    let mut trees: Vec<RegisteredOracle<B>> = Vec::new();
    for &(segment, _) in &link.segments {
        for prover in [old, new] {
            trees.extend(prover.weight_oracle::<S>(segment)?);
        }
    }
    // Evaluates an oracle's multilinear extension at `point`. The first `row_log` coordinates
    // select the cell within a row, and the following ones select the row.
    let evaluate_oracle = |oracle: &dyn Oracle<B>, rows: usize| {
        let mut coefficients = eq_vector(
            point
                .get(row_log..row_log + rows.next_power_of_two().trailing_zeros() as usize)
                .unwrap_or_default(),
        );
        coefficients.truncate(rows);
        mle_eval(
            &backend.to_host(&oracle.combine(backend, &coefficients)),
            &point[..row_log],
        )
    };
    // Each pair is the old and the new commitment. Only the old one is evaluated, because equal
    // weights have the same value.
    let mut values: Vec<QM31> = link
        .segments
        .iter()
        .zip(trees.chunks(2))
        .map(|(&(_, rows), tree_pair)| evaluate_oracle(&tree_pair[0], rows))
        .collect();
    values.push(mle_eval(
        &random[0]
            .iter()
            .copied()
            .map(QM31::from)
            .collect::<Vec<_>>(),
        &point[..row_log],
    ));
    values
        .iter_mut()
        .zip(&pads)
        .for_each(|(value, &pad)| *value -= pad);

    let reduced = link.reduced(
        &mut transcript,
        &link.claims(random_commitment.root(), &point, &values),
    )?;
    let oracles: Vec<&dyn Oracle<B>> = trees
        .iter()
        .map(|tree| tree as &dyn Oracle<B>)
        .chain([&random_commitment as &dyn Oracle<B>])
        .collect();
    let opening_error = |e: OpeningError| JobError::Opening(e.to_string());
    let claims = MaskedClaims {
        oracles: &reduced,
        zeros: &[],
    };
    let (mut opening, positions) =
        open_masked(backend, &mut transcript, &params, &oracles, &claims).map_err(opening_error)?;
    let open_at = |positions: &[usize]| {
        oracles
            .iter()
            .map(|oracle| open_oracle(backend, &params, *oracle, positions))
            .collect()
    };
    opening.oracles = if let Some(joint_trees) = joint_trees {
        let positions = &QueryPositions::for_group_trees(params.log_n(), &positions);
        let opened = OpenedOracles {
            registered: new.registered,
            positions,
            roots: oracles.iter().map(|oracle| oracle.root()).collect(),
            openings: open_at(positions.wide()),
        };
        opened.in_group_trees::<S>(&joint_trees)?
    } else {
        open_at(&positions)
    };
    let bytes = LinkProof {
        root: random_commitment.root(),
        nonces,
        values,
        opening,
    }
    .write();
    verify::<S>(old.registered, new.registered, &bytes)?;
    Ok(bytes)
}

/// Opens the tree of weights of every group. Returns `None` if the segments share no trees.
fn weight_trees<B: Backend>(
    prover: &HidingProver<'_, B>,
) -> Result<Option<Vec<GroupTree>>, RegisterError> {
    let HidingProver {
        registered, dir, ..
    } = *prover;
    if !registered.is_grouped() {
        return trees_to_link(registered, dir);
    }
    (0..registered.groups().count())
        .map(|group| open_group_tree(registered, dir, group))
        .collect::<Result<_, _>>()
        .map(Some)
}
