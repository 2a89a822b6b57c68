//! Defines the layer features, element by element and in the order of
//! `docs/specification/layer-features.md`.

use super::{add, channel_index, exponential, norm, normaliser, products, rounded, weight};
use obelysk_model::infer::int16::{
    ExpertsTrace, GroupsTrace, NormTrace, PostNormTrace, QkNormTrace, ResidualAddTrace, SlotTrace,
};
use obelysk_model::weights::{LayerMatrices, Matrix};
use obelysk_protocol::circuit::descriptor::{
    Experts, FeatureMatrix, Int16Layer, Int16Model, LayerFeatures, NormSpec, PostNorm,
    SigmoidRouting,
};
use obelysk_protocol::circuit::int16::{Mass, SigmoidTable};

/// Returns one limb of a channel's gain.
fn gain_limb(gains: &Matrix, channel: usize, limb: usize) -> i64 {
    weight(
        gains,
        channel % gains.outputs,
        2 * (channel / gains.outputs) + limb,
    )
}

/// Normalises the heads of a projection `y`, separately or together.
pub(super) fn norm_heads(
    descriptor: &Int16Model,
    part_log: usize,
    per_head: bool,
    eps: u64,
    y: &[i16],
    rows: usize,
) -> NormTrace {
    let channels = y.len() / rows;
    let dim = descriptor.head_dim as usize;
    let heads = channels / dim;
    let by_head: Vec<usize> = (0..channels)
        .map(|i| channel_index(descriptor, heads, part_log, i / dim, i % dim))
        .collect();
    let mut all = NormTrace {
        u: vec![0; y.len()],
        ..NormTrace::default()
    };
    for group in by_head.chunks(if per_head { dim } else { channels }) {
        let cells = || group.iter().flat_map(|c| c * rows..(c + 1) * rows);
        let x: Vec<i32> = cells().map(|i| 256 * i32::from(y[i])).collect();
        let trace = norm(&NormSpec { eps }, &x, rows);
        cells().zip(trace.u).for_each(|(i, u)| all.u[i] = u);
        all.s.extend(trace.s);
        all.sigma.extend(trace.sigma);
        all.recip.extend(trace.recip);
        all.mantissa.extend(trace.mantissa);
    }
    all
}

/// Normalises the queries or keys `y`, and applies their gains.
pub(super) fn qk_norm(
    descriptor: &Int16Model,
    per_head: bool,
    eps: u64,
    gains: &Matrix,
    y: &[i16],
    rows: usize,
) -> QkNormTrace {
    let channels = y.len() / rows;
    let all = norm_heads(descriptor, descriptor.qk_part_log(), per_head, eps, y, rows);
    let scaled = |i: usize| rounded(gain_limb(gains, i / rows, 0) * i64::from(all.u[i]), 14) as i16;
    QkNormTrace {
        scaled: (0..y.len()).map(scaled).collect(),
        gains: (0..channels)
            .map(|c| gain_limb(gains, c, 0) as i32)
            .collect(),
        norm: all,
    }
}

/// Normalises a branch's output, and adds it to the residual stream `x`.
pub(super) fn post_norm(
    descriptor: &Int16Model,
    spec: PostNorm,
    gains: &Matrix,
    branch: ResidualAddTrace,
    x: &[i32],
) -> (ResidualAddTrace, PostNormTrace) {
    let width = descriptor.width as usize;
    let rows = x.len() / width;
    let norm = norm(&NormSpec { eps: spec.eps }, &branch.x, rows);
    let mut products: [Vec<i32>; 2] = [0, 1].map(|limb| {
        (0..x.len())
            .map(|i| (gain_limb(gains, i / rows, limb) * i64::from(norm.u[i])) as i32)
            .collect()
    });
    let mut fractions = Vec::new();
    for i in (0..x.len()).filter(|_| spec.keeps_fraction) {
        let x = i64::from(branch.x[i]);
        let mantissa = i64::from(norm.mantissa[i % rows]);
        let remainder = x * (mantissa >> 8) + (x >> 8) * (mantissa & 255) + (1 << 13)
            - (i64::from(norm.u[i]) << 14);
        fractions.push((remainder / 4) as i16);
        products[0][i] += (gain_limb(gains, i / rows, 1) * (remainder / 4 - 2048)) as i32;
    }
    let gains = (0..width)
        .map(|c| (gain_limb(gains, c, 0) + 4096 * gain_limb(gains, c, 1)) as i32)
        .collect();
    (
        add(descriptor, &spec.addition(), x, products),
        PostNormTrace {
            branch,
            norm,
            fractions,
            gains,
        },
    )
}

/// Runs a mixture of experts on the normalised stream `u`. Also returns the two accumulators of the
/// down projection.
pub(super) fn experts(
    layer: &Int16Layer,
    spec: Experts,
    matrices: &LayerMatrices<'_, Matrix>,
    u: &[i16],
    rows: usize,
) -> (ExpertsTrace, [Vec<i32>; 2]) {
    let u: Vec<i32> = u.iter().map(|&u| u.into()).collect();
    let mut trace = route(
        spec,
        matrices.feature(FeatureMatrix::Router),
        &layer.features,
        &u,
        rows,
    );
    let mut sums = [vec![0i32; u.len()], vec![0i32; u.len()]];
    for slot in &mut trace.slots {
        let kinds = [FeatureMatrix::GateBias, FeatureMatrix::UpBias];
        for (side, out) in [&mut slot.gate, &mut slot.up].into_iter().enumerate() {
            out.acc = routed_products(&matrices.gate_and_up()[side], &slot.expert, &u);
            for (i, &acc) in out.acc.iter().enumerate() {
                let expert = slot.expert[i % rows] as usize;
                let bias = spec
                    .has_biases
                    .then(|| weight(matrices.feature(kinds[side]), i / rows, expert));
                slot.biases[side].extend(bias.map(|bias| bias as i32));
                out.y
                    .push((rounded(acc.into(), 15) + bias.unwrap_or(0)) as i16);
            }
        }
        for i in 0..slot.gate.y.len() {
            let w = i64::from(slot.weight[i % rows]);
            let mut gate = slot.gate.y[i];
            if spec.scales_input {
                gate = rounded(w * i64::from(gate), 15) as i16;
                slot.scaled.push(gate);
            }
            let mut up = slot.up.y[i];
            if let Some([min, max]) = spec.up_clamp {
                up = up.max(min).min(max);
                slot.clamped.push(up);
            }
            let f = i64::from(layer.activation[(i32::from(gate) + (1 << 15)) as usize]);
            let m = rounded(w * i64::from(up), 11);
            let product = f * m.div_euclid(16) + rounded(f, 4) * m.rem_euclid(16);
            slot.act.push(f as i32);
            slot.weighted.push(m as i32);
            slot.inner
                .push(rounded(product, layer.gated.unwrap_or(0)) as i32);
        }
        for (sums, limb) in sums.iter_mut().zip([i32::rem_euclid, i32::div_euclid]) {
            let limbs: Vec<i32> = slot
                .inner
                .iter()
                .map(|&h| limb(h, 1 << layer.down.low))
                .collect();
            for (sum, term) in
                sums.iter_mut()
                    .zip(routed_products(matrices.down(), &slot.expert, &limbs))
            {
                *sum = sum.wrapping_add(term);
            }
        }
    }
    (trace, sums)
}

/// Returns a trace with the router's values, and the expert and weight of every slot.
fn route(
    spec: Experts,
    router: &Matrix,
    features: &LayerFeatures,
    u: &[i32],
    rows: usize,
) -> ExpertsTrace {
    let bias = &features.router_bias;
    let mut trace = ExpertsTrace {
        router: products(router, u, rows)[..spec.padded_count() * rows].to_vec(),
        lambda: Vec::new(),
        groups: Vec::new(),
        slots: vec![SlotTrace::default(); spec.active as usize],
    };
    for t in 0..rows {
        for (e, &bias) in bias.iter().enumerate().take(spec.padded_count()) {
            trace.router[e * rows + t] = trace.router[e * rows + t].wrapping_add(bias);
        }
        let all = || 0..spec.count as usize;
        let r = |e: usize| i64::from(trace.router[e * rows + t]) >> 10;
        let mut values: Vec<i64> = all().map(r).collect();
        let mut unshifted: Vec<i64> = all().map(|e| 16 * r(e)).collect();
        if let Some(routing) = &features.sigmoid_routing {
            let table = SigmoidTable::of(spec);
            for e in all() {
                values[e] = (table.sigmoid(r(e) as i32) + routing.bias[e]).into();
                unshifted[e] = table.score(r(e) as i32).into();
            }
            let groups = choose_groups(routing, &values);
            for e in all().filter(|e| !groups.active.contains(&(e % routing.groups as usize))) {
                values[e] = i64::MIN;
            }
            trace.groups.push(groups);
        }
        let z = |e: usize| unshifted[e] >> spec.logit_shift;
        let rank = |e: usize| rank_among(all(), &values, e);
        let is_chosen = |e: &usize| rank(*e) < spec.active as usize;
        let scores: Vec<i64> = all()
            .filter(|e| !spec.renormalise || is_chosen(e))
            .map(z)
            .chain(spec.scales_input.then_some(0))
            .collect();
        let lambda = normaliser(Mass::Standard, &scores);
        trace.lambda.push(lambda as i32);
        for e in all().filter(is_chosen) {
            let slot = &mut trace.slots[rank(e)];
            slot.expert.push(e as u32);
            slot.weight
                .push(exponential(Mass::Standard, lambda - z(e)) as i32);
        }
    }
    trace
}

/// Returns how many of `others` rank before `own`.
fn rank_among(others: impl Iterator<Item = usize>, values: &[i64], own: usize) -> usize {
    others
        .filter(|&i| values[i] > values[own] || (values[i] == values[own] && i < own))
        .count()
}

/// Chooses the groups whose two best affinities have the largest sums.
fn choose_groups(routing: &SigmoidRouting, affinities: &[i64]) -> GroupsTrace {
    let groups = routing.groups as usize;
    let mut members = vec![[0; 2]; groups];
    let mut sums = vec![0; groups];
    for (e, affinity) in affinities.iter().enumerate() {
        let rank = rank_among(
            (e % groups..affinities.len()).step_by(groups),
            affinities,
            e,
        );
        if rank < 2 {
            members[e % groups][rank] = e;
            sums[e % groups] += affinity;
        }
    }
    let mut active = vec![0; groups];
    for group in 0..groups {
        active[rank_among(0..groups, &sums, group)] = group;
    }
    active.truncate(routing.active_groups as usize);
    GroupsTrace { members, active }
}

/// Multiplies every row of `v` by the weights of that row's expert.
fn routed_products(matrix: &Matrix, experts: &[u32], v: &[i32]) -> Vec<i32> {
    let rows = experts.len();
    let inputs = v.len() / rows;
    let cell = |n: usize, t: usize| {
        let first = experts[t] as usize * inputs.next_power_of_two();
        (0..inputs)
            .map(|k| weight(matrix, n, first + k) * i64::from(v[k * rows + t]))
            .sum::<i64>() as i32
    };
    (0..matrix.outputs * rows)
        .map(|i| cell(i / rows, i % rows))
        .collect()
}
