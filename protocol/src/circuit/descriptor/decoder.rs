//! Describes an int8 pre-norm decoder (Llama, Qwen3, Mistral, Phi-3, Gemma 2).
//! `docs/specification/quantisation.md` defines the integer semantics of each field. In formulas,
//! `t^` is an accumulator after rounding and clipping to 16 bits, and `rho` is a rounding
//! remainder. A tile is the block of a weight matrix that is committed as a unit.
//!
//! Attention channels are in *proof order*, which [`HeadOrder`] defines. A head of `delta 2^a`
//! channels, with delta odd, is split into parts. Values have delta parts of `2^a` channels.
//! Queries and keys are first split into the two halves that RoPE rotates into each other, and each
//! half has delta parts of `2^(a-1)` channels; parts `0..delta` are the first half.

use super::heads::HeadOrder;
use super::{NormSpec, Requant, Stop};

/// A registered int8 decoder, without its weights.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decoder {
    /// Human-readable name. The transcript absorbs it as bytes.
    pub name: String,
    /// Real vocabulary size V (ids are `< V`).
    pub vocab: u32,
    /// Maximum sequence length for which the rotary angles were registered.
    pub positions: u32,
    /// Hidden width d.
    pub width: u32,
    /// Number of query heads.
    pub heads: u32,
    /// Number of key/value heads. Must divide `heads`.
    pub kv_heads: u32,
    /// Number of channels per head. Must be even.
    pub head_dim: u32,
    /// Inner width of the feed-forward block.
    pub ffn: u32,
    /// log2 of a weight tile's side along the input axis (k).
    pub tile_k_log: u8,
    /// log2 of a weight tile's side along the output axis (n).
    pub tile_n_log: u8,
    /// log2 of the row length h, before encoding, of every committed matrix (oracle).
    pub row_log: u8,
    /// log2 of the inverse code rate.
    pub blowup_log: u8,
    /// Parameters of the embedding segment.
    pub embed: TokenEmbed,
    /// RoPE angle per position for each rotated pair, in units of 2^-64 turns. Has `head_dim / 2`
    /// entries.
    pub frequencies: Vec<u64>,
    /// One entry per transformer layer.
    pub layers: Vec<DecoderLayer>,
    /// Final norm and logits.
    pub head: Head,
}

impl Decoder {
    /// Returns the order of the attention channels.
    #[must_use]
    pub const fn order(&self) -> HeadOrder {
        HeadOrder {
            heads: self.heads,
            kv_heads: self.kv_heads,
            head_dim: self.head_dim,
        }
    }

    /// Returns g, the number of query heads per key head.
    #[must_use]
    pub const fn group(&self) -> usize {
        self.order().group()
    }

    /// Returns a, the log2 of the number of channels in one part of a value head:
    /// `head_dim = delta 2^a`.
    #[must_use]
    pub const fn part_log(&self) -> usize {
        self.order().part_log()
    }

    /// Returns `a - 1`, the log2 of the number of channels in one part of a query or key head.
    #[must_use]
    pub const fn pair_log(&self) -> usize {
        self.part_log().saturating_sub(1)
    }

    /// Returns delta, the odd factor of `head_dim`. A value head has delta parts, and a query or
    /// key head twice as many.
    #[must_use]
    pub const fn delta(&self) -> usize {
        self.order().parts()
    }

    /// Returns the embedding matrix's input dimension K: the vocabulary size, padded with zero rows
    /// to whole tiles.
    #[must_use]
    pub fn embed_inputs(&self) -> usize {
        (self.vocab as usize).next_multiple_of(1 << self.tile_k_log.min(31))
    }

    /// Returns the head matrix's output dimension N: the vocabulary size, padded with zero rows to
    /// whole tiles and to at most 16 blocks of equal power-of-two size.
    #[must_use]
    pub fn head_outputs(&self) -> usize {
        let vocab = self.vocab as usize;
        let block = vocab.next_power_of_two().trailing_zeros().saturating_sub(4);
        vocab.next_multiple_of(1 << block.max(u32::from(self.tile_n_log.min(31))))
    }

    /// Returns b in `kv_heads = kappa 2^b`, where kappa is odd.
    #[must_use]
    pub const fn kv_low_log(&self) -> usize {
        self.order().low_log()
    }

    /// Returns kappa, the odd factor of `kv_heads`. It is unrelated to the sumcheck point of the
    /// same name.
    #[must_use]
    pub const fn kv_odd(&self) -> usize {
        self.order().blocks()
    }

    /// Returns the index, within a part of `2^part_log` channels per head, of channel `c` of group
    /// member `r` at key head `kv`.
    #[must_use]
    pub const fn channel(&self, part_log: usize, r: usize, kv: usize, c: usize) -> usize {
        self.order().channel(part_log, r, kv, c)
    }
}

/// The token embedding. It combines int8 rows as `a = sum_i 255^i row_i[id]`, and scales them into
/// the residual stream x by `2^w x + rho = scale_c a + 2^(w-1)`, for each channel c.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenEmbed {
    /// Number of int8 matrices that together hold an entry, most significant last: 1 or 2.
    pub limbs: u8,
    /// S_c: one positive scale per channel.
    pub scale: Vec<i32>,
    /// w: bits dropped after scaling, at least 1.
    pub shift: u8,
}

/// RMSNorm over the channels of a head of q or k, before rotation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeadNorm {
    /// The norm; `eps` is in squared units of the projection's output times `head_dim`.
    pub norm: NormSpec,
}

/// The rotary position embedding (RoPE) of query and key pairs (a, b). With
/// `(C, S) = (gain_c cos, gain_c sin)` rounded to integers,
/// `a' = floor((C_a a - S_b b + 2^(s-1)) / 2^s)` and `b' = floor((S_a a + C_b b + 2^(s-1)) / 2^s)`.
///
/// The gain comes from the per-head norm, or is `2^14` everywhere without one. It is indexed by a
/// head's channels in their natural order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rotary {
    /// Gain per channel of a head: `head_dim` entries in `[-2^15, 2^15]`.
    pub gain: Vec<i32>,
    /// s: bits dropped, in 1..=16.
    pub shift: u8,
}

/// A query or key projection, with its rotary embedding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rotated {
    /// Requantisation of the projection, with its vectors in proof order.
    pub linear: Requant,
    /// The per-head norm, if the architecture has one.
    pub norm: Option<HeadNorm>,
    /// The rotary embedding.
    pub rotary: Rotary,
    /// Bound on the magnitude of every rotated value. It is proved from the projection's window (or
    /// the norm's bound), the gain and the shift.
    pub limit: i32,
}

/// The soft cap `cap tanh(s / cap)` on attention scores: a table lookup of
/// `t = floor((s + 2^(e-1)) / 2^e)`, clipped to 16 bits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScoreCap {
    /// e: bits dropped from the score before the lookup.
    pub e: u8,
    /// The capped score is `table[t + 2^15]`, with 12 fractional bits. Has 65,536 entries, each
    /// below 2^20 in magnitude.
    pub table: Vec<i32>,
}

/// The addition of a branch (attention or feed-forward) to the residual stream:
/// `2^w (x' - x) + rho = mult_c v + 2^(w-1)`.
///
/// Without a norm, v is the branch's output `t^`. With a norm, `v = norm(y)`, where
/// `2^w_y y + rho_y = mult_y t^ + 2^(w_y-1)`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Branch {
    /// The post-branch norm (Gemma 2).
    pub norm: Option<BranchNorm>,
    /// w: bits dropped after scaling.
    pub shift: u8,
    /// M_c for each channel: `2^w` times the value of one unit of v, in units of the residual
    /// stream.
    pub mult: Vec<i32>,
}

/// The norm between a branch and the residual stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BranchNorm {
    /// w_y: bits dropped after scaling.
    pub shift: u8,
    /// The multiplier `mult_y` of each channel.
    pub mult: Vec<i32>,
    /// The norm of y.
    pub norm: NormSpec,
}

/// A projection of 16-bit inputs whose output is `t^ = clip16(floor((acc + 2^(e-1)) / 2^e))`,
/// without further scaling.
///
/// With one limb there is one accumulator, which registration bounds from the weights. With two
/// limbs the inputs are split as `v_0 + 2^8 v_1`, with `v_0` in `[0, 2^8)`. Each limb then has its
/// own accumulator, which no row of up to 2^15 weights can overflow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Accumulated {
    /// e: bits dropped from the accumulator, in 1..=13 with one limb and 9..=16 with two.
    pub e: u8,
    /// Number of input limbs: 1 or 2.
    pub limbs: u8,
}

/// One transformer layer. Norms have no gain, because it is folded into the following weights.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DecoderLayer {
    /// RMSNorm before attention.
    pub attn_norm: NormSpec,
    /// Query projection, with the attention scale folded in.
    pub q: Rotated,
    /// Key projection.
    pub k: Rotated,
    /// Value projection to 12 bits, with its vectors in proof order.
    pub v: Requant,
    /// g: score bits dropped before the exponential, which leaves 12 fractional bits. Is 0 with a
    /// soft cap.
    pub score_shift: u8,
    /// Soft cap of the scores.
    pub score_cap: Option<ScoreCap>,
    /// Sliding window: the number of keys that a query attends to, including its own. 0 means all
    /// earlier keys.
    pub window: u32,
    /// Attention output projection; its inputs are in the values' proof order.
    pub o: Accumulated,
    /// Addition of the attention output to the residual stream.
    pub attn_branch: Branch,
    /// RMSNorm before the feed-forward block.
    pub ffn_norm: NormSpec,
    /// Gate projection; its output indexes `activation`.
    pub gate: Requant,
    /// `activation[y + 2^15]` for y in [-2^15, 2^15): 65,536 entries in `[-32000, 32000]`.
    pub activation: Vec<i16>,
    /// Up projection.
    pub up: Stop,
    /// `h = clip16(floor((g t^ + 2^(e-1)) / 2^e))`: the gated product, input of `down`. Here g is
    /// the activation of the gate, and `t^` is the output of `up`.
    pub product: Stop,
    /// Down projection.
    pub down: Accumulated,
    /// Addition of the feed-forward output to the residual stream.
    pub ffn_branch: Branch,
}

/// The final norm and the logits `y_j = mult_j t^_j` at the checked positions. The next token is
/// the smallest index of the largest logit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Head {
    /// RMSNorm of the residual stream.
    pub norm: NormSpec,
    /// Logit projection.
    pub linear: Stop,
    /// m_j in `[1, 255]`, one per token of the vocabulary.
    pub mult: Vec<i32>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decoder(
        heads: u32,
        kv_heads: u32,
        head_dim: u32,
        vocab: u32,
        tile_logs: (u8, u8),
    ) -> Decoder {
        Decoder {
            name: String::new(),
            vocab,
            positions: 1,
            width: 8,
            heads,
            kv_heads,
            head_dim,
            ffn: 8,
            tile_k_log: tile_logs.0,
            tile_n_log: tile_logs.1,
            row_log: 14,
            blowup_log: 2,
            embed: TokenEmbed {
                limbs: 1,
                scale: Vec::new(),
                shift: 1,
            },
            frequencies: Vec::new(),
            layers: Vec::new(),
            head: Head {
                norm: NormSpec { eps: 1 << 14 },
                linear: Stop { e: 8 },
                mult: Vec::new(),
            },
        }
    }

    #[test]
    fn channels_of_a_part_are_a_permutation_with_low_key_heads_fastest() {
        let d = decoder(36, 12, 24, 10, (0, 0));
        assert_eq!(
            (
                d.group(),
                d.kv_low_log(),
                d.kv_odd(),
                d.delta(),
                d.part_log(),
                d.pair_log()
            ),
            (3, 2, 3, 3, 3, 2)
        );
        for part_log in [d.part_log(), d.pair_log()] {
            let all = (0..3).flat_map(|r| {
                (0..12).flat_map(move |kv| (0..1 << part_log).map(move |c| (r, kv, c)))
            });
            let mut indices: Vec<usize> = all
                .map(|(r, kv, c)| d.channel(part_log, r, kv, c))
                .collect();
            indices.sort_unstable();
            assert_eq!(indices, (0..36usize << part_log).collect::<Vec<_>>());
            assert_eq!(
                [(0, 1, 0), (0, 0, 1), (1, 0, 0)].map(|(r, kv, c)| d.channel(part_log, r, kv, c)),
                [1, 4, 12 << part_log]
            );
            assert_eq!(d.channel(part_log, 0, 4, 0), 4 << part_log);
        }
    }

    #[test]
    fn vocabularies_are_padded_to_tiles_and_few_blocks() {
        let padded = |vocab, logs| {
            let d = decoder(1, 1, 2, vocab, logs);
            (d.embed_inputs(), d.head_outputs())
        };
        assert_eq!(padded(21, (3, 2)), (24, 24));
        assert_eq!(padded(128_256, (7, 7)), (128_256, 131_072));
        assert_eq!(padded(151_936, (6, 6)), (151_936, 163_840));
        assert_eq!(padded(1, (0, 0)), (1, 1));
    }
}
