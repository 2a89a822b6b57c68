//! Decodes descriptor fields from untrusted bytes. Every length is checked against a bound before
//! memory is allocated.

use super::{ACTIVATION_ROWS, DecodeError, MAX_CHANNELS, MAX_LAYERS, MAX_VOCAB};
use crate::circuit::descriptor::{
    Accumulated, Branch, BranchNorm, Decoder, DecoderLayer, EmbedSpec, Encoder, Head, HeadNorm,
    LayerSpec, NormSpec, OutputSpec, Requant, Residual, Rotary, Rotated, ScoreCap, Stop,
    TokenEmbed,
};
use crate::verifier::bytes;

/// A cursor whose errors name the field that was being read.
pub(super) struct Reader<'a>(pub(super) bytes::Reader<'a>);

impl<'a> Reader<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self(bytes::Reader::new(bytes))
    }

    /// Reads `n` bytes. Here and below, `field` is the name to report in an error.
    pub(super) fn take(&mut self, field: &'static str, n: usize) -> Result<&'a [u8], DecodeError> {
        self.0.take(n).or(Err(DecodeError::Truncated(field)))
    }

    pub(super) fn array<const N: usize>(
        &mut self,
        field: &'static str,
    ) -> Result<[u8; N], DecodeError> {
        self.0.array().or(Err(DecodeError::Truncated(field)))
    }

    pub(super) fn byte(&mut self, field: &'static str) -> Result<u8, DecodeError> {
        let [b] = self.array(field)?;
        Ok(b)
    }

    /// Reads a `u32` length prefix, and rejects it if it exceeds `max`.
    pub(super) fn length(&mut self, field: &'static str, max: usize) -> Result<usize, DecodeError> {
        let length = u32::from_le_bytes(self.array(field)?) as usize;
        if length > max {
            Err(DecodeError::Length { field, length, max })
        } else {
            Ok(length)
        }
    }

    /// Reads a length-prefixed list of at most `max` numbers of `N` bytes each.
    fn numbers<T, const N: usize>(
        &mut self,
        field: &'static str,
        max: usize,
        from_bytes: impl Fn([u8; N]) -> T,
    ) -> Result<Vec<T>, DecodeError> {
        let count = self.length(field, max)?;
        let (numbers, _) = self.take(field, count.saturating_mul(N))?.as_chunks();
        Ok(numbers.iter().copied().map(from_bytes).collect())
    }

    pub(super) fn i32_vec(&mut self, field: &'static str) -> Result<Vec<i32>, DecodeError> {
        self.bounded_i32_vec(field, MAX_CHANNELS)
    }

    pub(super) fn bounded_i32_vec(
        &mut self,
        field: &'static str,
        max: usize,
    ) -> Result<Vec<i32>, DecodeError> {
        self.numbers(field, max, i32::from_le_bytes)
    }

    pub(super) fn u32_vec(&mut self, field: &'static str) -> Result<Vec<u32>, DecodeError> {
        self.numbers(field, MAX_CHANNELS, u32::from_le_bytes)
    }

    /// Reads a length-prefixed activation table.
    pub(super) fn activation_table(
        &mut self,
        field: &'static str,
    ) -> Result<Vec<i16>, DecodeError> {
        self.numbers(field, ACTIVATION_ROWS, i16::from_le_bytes)
    }

    /// Reads the flag byte that says whether an optional field follows.
    pub(super) fn presence_flag(&mut self, field: &'static str) -> Result<bool, DecodeError> {
        match self.byte(field)? {
            0 => Ok(false),
            1 => Ok(true),
            other => Err(DecodeError::Flag(field, other)),
        }
    }

    pub(super) fn encoder(
        &mut self,
        name: String,
        dims: [u32; 7],
        geometry: [u8; 4],
    ) -> Result<Encoder, DecodeError> {
        let [vocab, positions, types, width, heads, head_dim, ffn] = dims;
        let [tile_k_log, tile_n_log, row_log, blowup_log] = geometry;
        let embed = EmbedSpec {
            scale: self.i32_vec("embed.scale")?,
            shift: self.byte("embed.shift")?,
            norm: self.norm()?,
        };
        let layers = self.layers(Self::encoder_layer)?;
        let output = OutputSpec {
            gain_bits: self.u32_vec("output.gain")?,
            bias_bits: self.u32_vec("output.bias")?,
        };
        Ok(Encoder {
            name,
            vocab,
            positions,
            types,
            width,
            heads,
            head_dim,
            ffn,
            tile_k_log,
            tile_n_log,
            row_log,
            blowup_log,
            embed,
            layers,
            output,
        })
    }

    pub(super) fn frequencies(&mut self) -> Result<Vec<u64>, DecodeError> {
        self.numbers("frequencies", MAX_CHANNELS, u64::from_le_bytes)
    }

    pub(super) fn decoder(
        &mut self,
        name: String,
        dims: [u32; 7],
        geometry: [u8; 4],
    ) -> Result<Decoder, DecodeError> {
        let [vocab, positions, width, heads, kv_heads, head_dim, ffn] = dims;
        let [tile_k_log, tile_n_log, row_log, blowup_log] = geometry;
        let embed = TokenEmbed {
            limbs: self.byte("embed.limbs")?,
            scale: self.i32_vec("embed.scale")?,
            shift: self.byte("embed.shift")?,
        };
        let frequencies = self.frequencies()?;
        let layers = self.layers(Self::decoder_layer)?;
        let head = Head {
            norm: self.norm()?,
            linear: Stop {
                e: self.byte("head.e")?,
            },
            mult: self.bounded_i32_vec("head.mult", MAX_VOCAB)?,
        };
        Ok(Decoder {
            name,
            vocab,
            positions,
            width,
            heads,
            kv_heads,
            head_dim,
            ffn,
            tile_k_log,
            tile_n_log,
            row_log,
            blowup_log,
            embed,
            frequencies,
            layers,
            head,
        })
    }

    /// Reads the list of layers. The vector grows as layers are decoded, so a forged count cannot
    /// cause a large allocation.
    pub(super) fn layers<T>(
        &mut self,
        mut read_layer: impl FnMut(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<Vec<T>, DecodeError> {
        let count = self.length("layers", MAX_LAYERS)?;
        let mut layers = Vec::new();
        for _ in 0..count {
            layers.push(read_layer(self)?);
        }
        Ok(layers)
    }

    pub(super) fn decoder_layer(&mut self) -> Result<DecoderLayer, DecodeError> {
        Ok(DecoderLayer {
            attn_norm: self.norm()?,
            q: self.rotated_projection()?,
            k: self.rotated_projection()?,
            v: self.requant()?,
            score_shift: self.byte("score_shift")?,
            score_cap: if self.presence_flag("score_cap")? {
                Some(ScoreCap {
                    e: self.byte("score_cap.e")?,
                    table: self.i32_vec("score_cap.table")?,
                })
            } else {
                None
            },
            window: u32::from_le_bytes(self.array("window")?),
            o: Accumulated {
                e: self.byte("o.e")?,
                limbs: self.byte("o.limbs")?,
            },
            attn_branch: self.branch()?,
            ffn_norm: self.norm()?,
            gate: self.requant()?,
            activation: self.activation_table("activation")?,
            up: Stop {
                e: self.byte("up.e")?,
            },
            product: Stop {
                e: self.byte("product.e")?,
            },
            down: Accumulated {
                e: self.byte("down.e")?,
                limbs: self.byte("down.limbs")?,
            },
            ffn_branch: self.branch()?,
        })
    }

    /// Reads a query or key projection with its rotary embedding.
    pub(super) fn rotated_projection(&mut self) -> Result<Rotated, DecodeError> {
        Ok(Rotated {
            linear: self.requant()?,
            norm: if self.presence_flag("head_norm")? {
                Some(HeadNorm { norm: self.norm()? })
            } else {
                None
            },
            rotary: Rotary {
                gain: self.i32_vec("rotary.gain")?,
                shift: self.byte("rotary.shift")?,
            },
            limit: i32::from_le_bytes(self.array("rotated.limit")?),
        })
    }

    pub(super) fn branch(&mut self) -> Result<Branch, DecodeError> {
        Ok(Branch {
            norm: if self.presence_flag("branch.norm")? {
                Some(BranchNorm {
                    shift: self.byte("branch_norm.shift")?,
                    mult: self.i32_vec("branch_norm.mult")?,
                    norm: self.norm()?,
                })
            } else {
                None
            },
            shift: self.byte("branch.shift")?,
            mult: self.i32_vec("branch.mult")?,
        })
    }

    pub(super) fn norm(&mut self) -> Result<NormSpec, DecodeError> {
        Ok(NormSpec {
            eps: u64::from_le_bytes(self.array("norm.eps")?),
        })
    }

    pub(super) fn requant(&mut self) -> Result<Requant, DecodeError> {
        Ok(Requant {
            e: self.byte("requant.e")?,
            k: self.byte("requant.k")?,
            m: self.i32_vec("requant.m")?,
            b: self.i32_vec("requant.b")?,
            lo: i32::from_le_bytes(self.array("requant.lo")?),
            hi: i32::from_le_bytes(self.array("requant.hi")?),
        })
    }

    pub(super) fn residual(&mut self) -> Result<Residual, DecodeError> {
        Ok(Residual {
            shift: self.byte("residual.shift")?,
            gain: self.i32_vec("residual.gain")?,
            bias: self.i32_vec("residual.bias")?,
            mult: self.i32_vec("residual.mult")?,
            norm: self.norm()?,
        })
    }

    pub(super) fn encoder_layer(&mut self) -> Result<LayerSpec, DecodeError> {
        Ok(LayerSpec {
            q: self.requant()?,
            k: self.requant()?,
            v: self.requant()?,
            score_shift: self.byte("score_shift")?,
            o: Stop {
                e: self.byte("o.e")?,
            },
            attn_residual: self.residual()?,
            up: self.requant()?,
            activation: self.activation_table("activation")?,
            down: Stop {
                e: self.byte("down.e")?,
            },
            ffn_residual: self.residual()?,
        })
    }
}
