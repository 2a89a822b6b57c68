//! Adds the recurrence of one set of value heads: the factors between a chunk's rows, each row's
//! update and output, and the state that a chunk hands to the next.
//!
//! The prover commits to the updates, so the triangular system of a chunk is checked and never solved.
//! No sum here reads a weight, so the windows hold whatever the weights are.

use super::super::super::builder::Builder;
use super::super::super::descriptor::{DeltaRule, ResidualProjection};
use super::super::super::expr::{Expr, Source};
use super::super::super::segment::Factor;
use super::super::super::shape::{join, kappa, rho};
use super::super::projection::WINDOW;
use super::super::residual::{StreamShape, add_in_shape};
use super::super::scale::{Epsilon, NormRows};
use super::super::{StreamBits, norm};
use super::gadgets::{
    FAR, LIMB_BITS, NORM_LENGTH, OUTPUT_BITS, STATE_BITS, UPDATE_BITS, fade, joined, limb_columns,
    round, round_where, settle, symmetric,
};
use super::gates::{CLOCK_WINDOW, HeadGates, Strength, heads_of};
use super::layout::Layout;
use super::moves::{Products, RowSource, claim_at, copy, total};
use super::tables::{DECAY_LOG, FULL_STRENGTH};

/// Number of fractional bits of a query, a key and their products.
const UNIT_LOG: usize = 15;
/// Bound on a chunk's sum of factors times a limb of its updates: 64 terms of 16,714 times 2^9.
const MAX_UPDATE_SUM: i64 = (DeltaRule::CHUNK as i64 * 16_714) << (LIMB_BITS - 1);
/// Bound on a faded key times a limb of the state, by Cauchy-Schwarz: the key is at most 16,960 long,
/// and 128 entries of 2^11 at most 23,171.
const MAX_STATE_SUM: i64 = 16_960 * 23_171;

/// The queries and keys of one set of key heads in one aligned block.
#[derive(Clone, Copy)]
pub(super) struct Keys {
    q: u32,
    k: u32,
    /// The products of a row's key with the earlier keys of its chunk, and 0 for the others.
    kk: u32,
    /// The products of a row's query with all keys of its chunk.
    qk: u32,
}

impl Keys {
    /// Adds the products, which all value heads of these key heads share.
    pub(crate) fn new(
        builder: &mut Builder,
        layout: &Layout<'_>,
        name: &str,
        q: u32,
        k: u32,
    ) -> Self {
        let log_size = layout.pair_vars();
        let dim_log = layout.rule.dim_log();
        let other = layout.at_place(builder, k, layout.above_head(layout.chunk_log), dim_log);
        let products = |builder: &mut Builder, name: &str, column: u32, mask: Option<Source>| {
            let own = layout.row(builder, column, dim_log);
            let product = vec![layout.product(dim_log, &own, &other)];
            let window = symmetric(NORM_LENGTH * NORM_LENGTH);
            let sum = builder.sum(&format!("{name}.sum"), product, log_size, window);
            round_where(builder, name, sum, UNIT_LOG, log_size, mask)
        };
        let earlier = Source::Public(layout.earlier);
        let kk = products(builder, &format!("{name}.kk"), k, Some(earlier));
        // An update must not read itself, or the system could have several solutions.
        let masked = (Expr::constant(1) - Expr::source(earlier)) * Expr::col(kk);
        builder.force_zero(&format!("{name}.kk"), masked, log_size);
        let qk = products(builder, &format!("{name}.qk"), q, None);
        Self { q, k, kk, qk }
    }
}

/// The claims with which a block's rows read their chunks' states.
struct StateReader {
    /// The column of the decay since the chunk's start.
    decay: u32,
    /// The faded key and the faded query.
    rows: [Factor; 2],
    limbs: [Factor; 2],
}

/// One set of value heads.
pub(super) struct Recurrence<'a> {
    layout: &'a Layout<'a>,
    set: usize,
    pub gates: HeadGates,
    eps: Epsilon,
    /// The limbs of the state that enters each chunk. They have no columns if the text has no state.
    states: [RowSource; 2],
    /// The claims on the limbs of each cut's state, once they are needed.
    slots: Vec<[Option<Factor>; 2]>,
}

/// Returns `a b / 2^shift`, rounded.
fn times(
    builder: &mut Builder,
    name: String,
    [a, b]: [u32; 2],
    shift: usize,
    log_size: usize,
) -> u32 {
    round(builder, &name, Expr::col(a) * Expr::col(b), shift, log_size)
}

impl<'a> Recurrence<'a> {
    /// Adds the columns that link the blocks: the clocks and the states.
    pub(crate) fn new(
        builder: &mut Builder,
        layout: &'a Layout<'a>,
        set: usize,
        gates: [RowSource; 2],
    ) -> Self {
        let gates = HeadGates::new(builder, layout, set, gates);
        let add_limbs = |block: usize| {
            let names = [0, 1].map(|limb| format!("delta.{set}.{block}.state{limb}"));
            limb_columns(builder, names, layout.state_vars(), STATE_BITS)
        };
        let blocks = if layout.has_state() {
            layout.maps.len()
        } else {
            0
        };
        let blocks: Vec<[u32; 2]> = (0..blocks).map(add_limbs).collect();
        let states = [0, 1].map(|limb| RowSource::new(blocks.iter().map(|limbs| limbs[limb])));
        let eps: Vec<u64> = heads_of(layout.rule, set)
            .iter()
            .map(|head| head.eps)
            .collect();
        Self {
            layout,
            set,
            gates,
            eps: Epsilon::of_heads(builder, &eps),
            states,
            slots: vec![Default::default(); layout.cuts.len()],
        }
    }

    /// Adds one aligned block, whose values are in the column `v`. Returns its normalised output.
    pub(crate) fn build(&mut self, builder: &mut Builder, block: usize, keys: Keys, v: u32) -> u32 {
        let layout = self.layout;
        let name = format!("delta.{}.{block}", self.set);
        let log_size = layout.channel_vars();
        let dim_log = layout.rule.dim_log();
        let strength = self.gates.build(builder, layout, &name, block);
        let pairs = self.pair_factors(builder, &name, block, keys, &strength);
        let reader =
            (layout.has_state()).then(|| self.state_reader(builder, &name, block, keys, &strength));

        let names = [0, 1].map(|limb| format!("{name}.update{limb}"));
        let update = limb_columns(builder, names, log_size, UPDATE_BITS);
        let channel = layout.above_head(dim_log);
        let updates = update.map(|limb| layout.down(builder, limb, &channel));
        let pairs = pairs.map(|column| layout.row(builder, column, layout.chunk_log));
        // A row's key (side 0) or query (side 1) reads the state, and the updates of its chunk.
        let read = |builder: &mut Builder, name: &str, side: usize, limb: usize| {
            let from_state = reader
                .iter()
                .map(|it| layout.product(dim_log, &it.rows[side], &it.limbs[limb]));
            let from_chunk = layout.product(layout.chunk_log, &pairs[side], &updates[limb]);
            let products = from_state.chain([from_chunk]).collect();
            builder.sum(
                name,
                products,
                log_size,
                symmetric(MAX_STATE_SUM + MAX_UPDATE_SUM),
            )
        };
        let [high, low] = [1, 0].map(|limb| {
            let predicted = read(builder, &format!("{name}.predicted{limb}"), 0, limb);
            Expr::col(strength.of_value[limb]) * Expr::col(v) - predicted
        });
        let result = joined(update.map(Expr::col));
        settle(
            builder,
            &format!("{name}.update"),
            result,
            [low, high],
            UPDATE_BITS,
            log_size,
        );

        let shape = StreamShape {
            bits: StreamBits(OUTPUT_BITS),
            log_size,
        };
        let rounding = ResidualProjection {
            low: LIMB_BITS,
            shift: 0,
            bias: Vec::new(),
        };
        let output = add_in_shape(
            builder,
            shape,
            &format!("{name}.output"),
            &[Expr::default()],
            &rounding,
            &|builder, name, _, limb| read(builder, name, 1, limb),
        );
        let rows = NormRows {
            name: &format!("{name}.norm"),
            log: layout.head_vars(),
        };
        let normed = norm::norm_rows(builder, rows, &output, shape.bits, self.eps.clone());
        if let Some(reader) = &reader {
            self.start_chunks(builder, &name, block);
            self.advance(builder, &name, block, [keys.k, reader.decay], update);
        }
        normed.blocks[0]
    }

    /// Returns the factors with which a row's key and its query read the updates of its chunk.
    fn pair_factors(
        &self,
        builder: &mut Builder,
        name: &str,
        block: usize,
        keys: Keys,
        strength: &Strength,
    ) -> [u32; 2] {
        let layout = self.layout;
        let log_size = layout.pair_vars();
        let chunk_log = layout.chunk_log;
        let clock = self.gates.clock.column(block);
        // This sum has the clock of the pair's key, in every row of the chunk.
        let point = join(&[
            kappa(0, chunk_log),
            rho(chunk_log, layout.head_vars() - chunk_log),
        ]);
        let key = Factor::Eq {
            offset: 0,
            coords: layout.above_head(chunk_log),
        };
        let product = vec![(chunk_log, vec![key, claim_at(builder, clock, point)])];
        let key_clock = builder.sum(
            &format!("{name}.clock.key"),
            product,
            log_size,
            CLOCK_WINDOW,
        );
        // A later key counts as one that has decayed completely.
        let elapsed = Expr::col(clock) - key_clock + Expr::public(layout.later).scale(FAR.into());
        let decay = fade(builder, &format!("{name}.pair"), elapsed, log_size);
        let overlap = times(
            builder,
            format!("{name}.overlap"),
            [decay, keys.kk],
            DECAY_LOG,
            log_size,
        );
        [
            ("a", [strength.of_prediction, overlap]),
            ("b", [decay, keys.qk]),
        ]
        .map(|(part, factors)| {
            times(
                builder,
                format!("{name}.{part}"),
                factors,
                UNIT_LOG,
                log_size,
            )
        })
    }

    /// Fades the keys and queries by the decay since the chunk's start.
    fn state_reader(
        &self,
        builder: &mut Builder,
        name: &str,
        block: usize,
        keys: Keys,
        strength: &Strength,
    ) -> StateReader {
        let layout = self.layout;
        let clock = Expr::col(self.gates.clock.column(block));
        let decay = fade(builder, &format!("{name}.decay"), clock, layout.head_vars());
        let factors = [decay, strength.of_prediction];
        let weight = times(
            builder,
            format!("{name}.weight"),
            factors,
            DECAY_LOG,
            layout.head_vars(),
        );
        // A decay is at most 1, so the weight is at most the strength.
        builder.assume_window(weight, (0, FULL_STRENGTH as i64));
        let rows = [("k", [weight, keys.k]), ("q", [decay, keys.q])].map(|(part, factors)| {
            let name = format!("{name}.faded.{part}");
            let faded = times(builder, name, factors, UNIT_LOG, layout.channel_vars());
            layout.row(builder, faded, layout.rule.dim_log())
        });
        let limbs = self
            .states
            .each_ref()
            .map(|limb| layout.state_column(builder, limb.column(block)));
        StateReader { decay, rows, limbs }
    }

    /// Returns the products that put a limb of each cut's state into the chunk `before` rows ahead of
    /// the cut, where that chunk is in this block.
    fn slot_products(
        &mut self,
        builder: &mut Builder,
        block: usize,
        limb: usize,
        before: usize,
    ) -> Products {
        let layout = self.layout;
        let chunk_log = layout.chunk_log;
        let mut products = Vec::new();
        for (cut, claims) in layout.cuts.iter().zip(&mut self.slots) {
            let start = cut.row.checked_sub(before);
            let Some(start) = start.filter(|start| start >> layout.row_log == block) else {
                continue;
            };
            let claim = claims[limb].get_or_insert_with(|| {
                let heads = rho(layout.row_log, layout.rule.set_log());
                let point = [&kappa(0, chunk_log), &layout.entry()[chunk_log..], &heads].concat();
                claim_at(builder, cut.states[self.set][limb], point)
            });
            let first = (start % (1 << layout.row_log)) as u32;
            let entries = (0..1 << chunk_log).map(|place| (first + place, place));
            let selection = builder.selection(chunk_log, entries.collect());
            products.push((chunk_log, vec![selection, claim.clone()]));
        }
        products
    }

    /// Requires that a sequence's first chunk has the state 0, and a chunk at a cut that of its slot.
    fn start_chunks(&mut self, builder: &mut Builder, name: &str, block: usize) {
        let layout = self.layout;
        let Some(first) = &layout.maps[block].first else {
            return;
        };
        let columns = self.states.each_ref().map(|limb| limb.column(block));
        for (limb, column) in columns.into_iter().enumerate() {
            let name = format!("{name}.start{limb}");
            let products = self.slot_products(builder, block, limb, 0);
            let slot = total(builder, &name, products, layout.state_vars(), WINDOW);
            builder.force_zero(
                &name,
                first.clone() * Expr::col(column) - slot,
                layout.state_vars(),
            );
        }
    }

    /// Requires that each chunk's successor has its decayed state plus its updates. In a chunk without
    /// a successor every term is 0.
    fn advance(
        &mut self,
        builder: &mut Builder,
        name: &str,
        block: usize,
        [k, decay]: [u32; 2],
        update: [u32; 2],
    ) {
        let layout = self.layout;
        let maps = &layout.maps[block];
        let Some(ended) = &maps.ended else {
            return;
        };
        let head_vars = layout.head_vars();
        let products = self.gates.clock.pick(builder, &maps.last);
        let last = total(
            builder,
            &format!("{name}.clock.last"),
            products,
            head_vars,
            CLOCK_WINDOW,
        );
        let remaining =
            last - Expr::col(self.gates.clock.column(block)) + ended.clone().scale(FAR.into());
        let to_end = fade(builder, &format!("{name}.to_end"), remaining, head_vars);
        let products = RowSource::of_block(block, decay).pick(builder, &maps.last);
        let whole = copy(
            builder,
            &format!("{name}.whole"),
            products,
            head_vars,
            (0, 1 << DECAY_LOG),
        );
        let written = times(
            builder,
            format!("{name}.written"),
            [to_end, k],
            UNIT_LOG,
            layout.channel_vars(),
        );
        let entry = layout.entry();
        let (key_channel, value_channel) = entry.split_at(layout.rule.dim_log());
        let written = layout.down(builder, written, key_channel);

        let log_size = layout.state_vars();
        let next = [0, 1].map(|limb| {
            let mut products = self.states[limb].pick(builder, &maps.next_chunk);
            products.extend(self.slot_products(builder, block, limb, 1 << layout.chunk_log));
            // Each row is a limb of one state, or 0.
            let window = symmetric(1 << (STATE_BITS - LIMB_BITS - 1));
            total(
                builder,
                &format!("{name}.next{limb}"),
                products,
                log_size,
                window,
            )
        });
        let accumulators = [0, 1].map(|limb| {
            let updates = layout.down(builder, update[limb], value_channel);
            let product = vec![layout.product(layout.chunk_log, &written, &updates)];
            let name = format!("{name}.written{limb}");
            let sum = builder.sum(&name, product, log_size, symmetric(MAX_UPDATE_SUM));
            Expr::col(whole) * Expr::col(self.states[limb].column(block)) + sum
        });
        settle(
            builder,
            &format!("{name}.next"),
            joined(next),
            accumulators,
            STATE_BITS,
            log_size,
        );
    }
}
