//! Runs an encoder's attention on the device, from queries, keys and values to the mix (the weighted
//! sum of values), and fills its witness columns. A row is one token position.

use super::super::launch::Buffer;
use super::column_store::{ColumnTargets, column_names};
use super::{Cells, ForwardPass};
use crate::device::{Arg, Device};
use bytemuck::cast_slice;
use obelysk_protocol::circuit::attention::{ExpTables, MIX_SHIFT};
use obelysk_protocol::circuit::descriptor::Encoder;
use obelysk_protocol::circuit::shape::Blocks;
use obelysk_shard::kernels::layer::EncoderInput;

/// Name suffixes of the columns of each attention score. The first three are its index into the
/// exponential table, its softmax weight, and the weight at the preceding index.
const SCORE_COLUMNS: [&str; 5] = [".idx", ".p", ".p_before", ".w", ".z"];
/// Name suffixes of each query's softmax offset (lambda), in two limbs. Lambda replaces the
/// softmax's division: it is the least offset for which the weights sum to at most `2^18`.
const LAMBDA_COLUMNS: [&str; 2] = [".lambda0", ".lambda1"];
/// Name suffixes of the columns that check each query's total softmax weight.
const MASS_COLUMNS: [&str; 4] = [".d0", ".d1", ".e0", ".e1"];

/// The channel layout of queries, keys and values: heads are contiguous, and use the same blocks as
/// the hidden state.
pub(super) struct HeadLayout {
    /// Number of blocks.
    blocks: usize,
    /// log2 of the number of heads per block.
    heads_log: usize,
    /// log2 of the number of channels per head.
    channels_log: usize,
}

impl HeadLayout {
    /// Returns `None` if a block boundary would split a head.
    pub(super) fn of(encoder: &Encoder) -> Option<Self> {
        let blocks = Blocks::of(encoder.width as usize);
        let channels_log = encoder.head_dim.checked_ilog2()? as usize;
        let heads_log = blocks.log.checked_sub(channels_log)?;
        encoder.head_dim.is_power_of_two().then_some(Self {
            blocks: blocks.count,
            heads_log,
            channels_log,
        })
    }

    fn args(&self) -> [Arg; 2] {
        [self.heads_log, self.channels_log].map(|log| Arg::U32(log as u32))
    }
}

impl<D: Device> ForwardPass<'_, D> {
    /// Runs attention, and returns the mix.
    pub(super) fn attention(
        &mut self,
        input: &EncoderInput<'_>,
        layout: &HeadLayout,
        q: &Cells<D>,
        k: &Cells<D>,
        v: &Cells<D>,
    ) -> Option<Cells<D>> {
        let scores = self.attention_scores(q, k, layout);
        let weights = self.softmax(
            &scores,
            layout.heads_log,
            input.tables,
            input.spec.score_shift,
        )?;
        self.weighted_values(&weights, v, layout)
    }

    /// Computes the score, the dot product of a query and a key, for every pair of rows of every
    /// head.
    fn attention_scores(&self, q: &Cells<D>, k: &Cells<D>, layout: &HeadLayout) -> Cells<D> {
        let scores =
            self.allocate_cells(layout.blocks << (2 * self.token_log() + layout.heads_log));
        let [heads, channels] = layout.args();
        let args = [
            q.arg(),
            k.arg(),
            self.token_arg(),
            heads,
            channels,
            scores.len_arg(),
            scores.arg(),
        ];
        self.backend
            .launch_over("score_cells", scores.len as u64, &args);
        scores
    }

    /// Computes the softmax of scores whose blocks have `2^heads_log` heads. Fills the columns of
    /// each score and of each query, and returns the addresses of the former.
    fn softmax(
        &mut self,
        scores: &Cells<D>,
        heads_log: usize,
        tables: &ExpTables,
        shift: u8,
    ) -> Option<ColumnTargets<D>> {
        let names = &self.stream_blocks("score");
        let sums = &self.stream_blocks("softmax");
        let queries = names.len() << (self.token_log() + heads_log);
        let score_columns = self.store.take_targets(
            &column_names(names, &SCORE_COLUMNS),
            SCORE_COLUMNS.len(),
            scores.len,
        )?;
        // The circuit names a query's offset after the scores, and its margins after the softmax.
        let query_column_names = |(score, softmax): (&String, &String)| {
            [
                column_names(std::slice::from_ref(score), &LAMBDA_COLUMNS),
                column_names(std::slice::from_ref(softmax), &MASS_COLUMNS),
            ]
            .concat()
        };
        let sums: Vec<String> = names
            .iter()
            .zip(sums)
            .flat_map(query_column_names)
            .collect();
        let sums =
            self.store
                .take_targets(&sums, LAMBDA_COLUMNS.len() + MASS_COLUMNS.len(), queries)?;
        let [exp_at, exp_before] =
            [&tables.at, &tables.before].map(|table| self.upload_integers(table));
        let visible = self.upload_visible_ranges();
        let heads = Arg::U32(heads_log as u32);
        let shift = Arg::U32(shift.into());
        let score_columns_arg = score_columns.addresses.arg();
        let sums_arg = sums.addresses.arg();
        let n = Arg::U64(queries as u64);
        let args = [
            scores.arg(),
            exp_at.arg(),
            exp_before.arg(),
            visible.arg(),
            self.token_arg(),
            heads,
            shift,
            score_columns_arg,
            sums_arg,
            n,
        ];
        self.backend.launch_over("softmax", queries as u64, &args);
        Some(score_columns)
    }

    /// Uploads the range `[first, end)` of the keys that each row may attend to.
    fn upload_visible_ranges(&self) -> Buffer<D> {
        let visible: Vec<u32> = self
            .circuit
            .visible
            .iter()
            .flat_map(|&(first, end)| [first, end])
            .collect();
        self.backend.constant(cast_slice(&visible))
    }

    /// Sums the values weighted by the softmax output, and rounds away the low `MIX_SHIFT` bits.
    fn weighted_values(
        &mut self,
        scores: &ColumnTargets<D>,
        v: &Cells<D>,
        layout: &HeadLayout,
    ) -> Option<Cells<D>> {
        let acc = self.allocate_cells(v.len);
        let visible = self.upload_visible_ranges();
        let [heads, channels] = layout.args();
        let args = [
            scores.addresses.arg(),
            v.arg(),
            visible.arg(),
            self.token_arg(),
            heads,
            channels,
            acc.len_arg(),
            acc.arg(),
        ];
        self.backend.launch_over("mix_cells", acc.len as u64, &args);
        let width = self.layout.width;
        let halves = vec![1 << (MIX_SHIFT - 1); width];
        let names = self.stream_blocks("mix");
        self.scale(
            &acc,
            &vec![1; width],
            &halves,
            MIX_SHIFT as u8,
            Some((&names, ".r")),
        )
    }
}
