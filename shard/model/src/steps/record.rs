//! Encodes and decodes the records that quantisation steps exchange. The layout is `magic, version,
//! kind, segment, plan digest, payload, BLAKE3 of the preceding bytes`, little-endian.
//!
//! Payloads contain no lengths, because the plan determines them all. A record may come from
//! another machine, so parsing never panics on any input. The checksum detects corruption; it does
//! not show that a step was computed honestly.

use super::{Plan, StepError, slices};
use crate::check::int16::check_descriptor;
use crate::fidelity::decoder::DecoderTotals;
use crate::fidelity::int16::StreamPair;
use crate::infer::int16::padded_rows;
use crate::quantise::int16::{
    EmbeddingScan, LayerCalibration, LayerScan, ResidualStreams, StreamFormat, StreamFormatSet,
    StreamScales, proved_logit_cap,
};
use obelysk_protocol::circuit::descriptor::{Descriptor, Int16Model, LayerFeatures, SoftCap};
use obelysk_protocol::circuit::encode::{decode, encode};
use obelysk_protocol::verifier::bytes;

const MAGIC: [u8; 4] = *b"OBKQ";
/// Must change whenever the layout of a record or the numerical result of a step changes.
pub(super) const VERSION: u16 = 1;
const CHECKSUM_BYTES: usize = 32;
/// Largest magnitude of a logit's fraction bits: the exponent range of an f64.
const MAX_LOGIT_FRACTION: u32 = 1100;

/// The kind of a record. The discriminant is stored in its header.
#[derive(Clone, Copy)]
enum Kind {
    CalibrationStream = 1,
    Summary = 2,
    Settings = 3,
    Description = 4,
    TestStreams = 5,
    Statistics = 6,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Self::CalibrationStream => "calibration stream",
            Self::Summary => "summary",
            Self::Settings => "settings record",
            Self::Description => "description",
            Self::TestStreams => "test stream",
            Self::Statistics => "statistics record",
        }
    }
}

/// One segment's part of a descriptor.
pub(super) struct Description {
    /// The descriptor reduced to this segment: it has at most one layer, and a real head only if
    /// this segment is the head.
    pub model: Int16Model,
    /// Fraction bits of a logit. Meaningful only for the head.
    pub logit_fraction: i32,
    /// The head's cap on logits, which the assembled descriptor stores in its last layer.
    pub logit_cap: Option<SoftCap>,
}

/// Checks that `record` is a complete, uncorrupted record of this version, of any kind and plan.
#[must_use]
pub fn is_intact(record: &[u8]) -> bool {
    verified_body(record).is_ok()
}

/// Verifies the magic, version and checksum, and returns the bytes between the version and the
/// checksum.
fn verified_body(record: &[u8]) -> Result<&[u8], &'static str> {
    let (contents, checksum) = record
        .split_last_chunk::<CHECKSUM_BYTES>()
        .ok_or("it is missing or truncated")?;
    let rest = contents
        .strip_prefix(&MAGIC)
        .ok_or("it is not the output of a step")?;
    let rest = rest
        .strip_prefix(&VERSION.to_le_bytes())
        .ok_or("it was written by another release")?;
    if blake3::hash(contents) == *checksum {
        Ok(rest)
    } else {
        Err("it is damaged")
    }
}

/// A record that is being built.
struct Writer(Vec<u8>);

impl Writer {
    fn put<T: Copy, const N: usize>(&mut self, values: &[T], to_bytes: impl Fn(T) -> [u8; N]) {
        self.0
            .extend(values.iter().flat_map(|&value| to_bytes(value)));
    }

    /// CPUs produce different bit patterns for NaN, so every NaN is written in one canonical form.
    fn put_f64s(&mut self, values: &[f64]) {
        self.put(values, |value| {
            if value.is_nan() { f64::NAN } else { value }.to_le_bytes()
        });
    }

    fn put_f32s(&mut self, values: &[f32]) {
        self.put(values, |value| {
            if value.is_nan() { f32::NAN } else { value }.to_le_bytes()
        });
    }

    /// Writes two values for every calibration token: one for attention and one for the
    /// feed-forward block.
    fn put_per_token(&mut self, values: &[Vec<Vec<f64>>; 2]) {
        values
            .iter()
            .flatten()
            .for_each(|sequence| self.put_f64s(sequence));
    }
}

/// The unread part of a payload.
struct Reader<'a>(bytes::Reader<'a>);

type ParseResult<T> = Result<T, &'static str>;

impl Reader<'_> {
    fn read_array<const N: usize>(&mut self) -> ParseResult<[u8; N]> {
        self.0.array().or(Err("it is too short"))
    }

    fn read_values<T, const N: usize>(
        &mut self,
        count: usize,
        from_bytes: impl Fn([u8; N]) -> T,
    ) -> ParseResult<Vec<T>> {
        let bytes = self.0.take(count.saturating_mul(N));
        let (values, _) = bytes.or(Err("it is too short"))?.as_chunks();
        Ok(values.iter().copied().map(from_bytes).collect())
    }

    /// Reads a finite, non-negative number.
    fn read_magnitude(&mut self) -> ParseResult<f64> {
        let value = f64::from_le_bytes(self.read_array()?);
        if value.is_finite() && value >= 0.0 {
            Ok(value)
        } else {
            Err("a magnitude is negative or not finite")
        }
    }

    /// Reads the largest activation, which must be in the range of an f32.
    fn read_activation(&mut self) -> ParseResult<f64> {
        Some(self.read_magnitude()?)
            .filter(|&value| value <= f64::from(f32::MAX))
            .ok_or("an activation is out of range")
    }

    fn read_cap(&mut self) -> ParseResult<SoftCap> {
        let cap = u32::from_le_bytes(self.read_array()?);
        let decay = u64::from_le_bytes(self.read_array()?);
        (cap <= SoftCap::MAX_CAP)
            .then_some(SoftCap::new(cap, decay))
            .ok_or("its cap on logits is too large")
    }

    /// Reads two magnitudes for every token of `sequences`.
    fn read_per_token(&mut self, sequences: &[Vec<u32>]) -> ParseResult<[Vec<Vec<f64>>; 2]> {
        let mut read_all = || {
            sequences
                .iter()
                .map(|ids| ids.iter().map(|_| self.read_magnitude()).collect())
                .collect::<ParseResult<_>>()
        };
        Ok([read_all()?, read_all()?])
    }
}

impl Plan {
    /// Returns the plan digest in the header of a record.
    fn header_digest(&self, kind: Kind) -> [u8; 32] {
        match kind {
            Kind::TestStreams | Kind::Statistics => self.digest(),
            Kind::CalibrationStream | Kind::Summary | Kind::Settings | Kind::Description => {
                self.shared_digest()
            }
        }
    }

    /// Builds a record. `capacity` is the approximate payload size, which avoids reallocating a
    /// large payload as it grows.
    fn write(
        &self,
        kind: Kind,
        segment: usize,
        capacity: usize,
        payload: impl FnOnce(&mut Writer),
    ) -> Vec<u8> {
        let header = [
            &MAGIC[..],
            &VERSION.to_le_bytes(),
            &[kind as u8],
            &(segment as u32).to_le_bytes(),
            &self.header_digest(kind),
        ];
        let mut writer = Writer(header.concat());
        writer.0.reserve_exact(capacity + CHECKSUM_BYTES);
        payload(&mut writer);
        let checksum = blake3::hash(&writer.0);
        writer.0.extend_from_slice(checksum.as_bytes());
        writer.0
    }

    /// Checks a record's header and checksum, and parses it with `payload`, which must consume all
    /// of it.
    fn parse<T>(
        &self,
        kind: Kind,
        segment: usize,
        record: &[u8],
        payload: impl FnOnce(&mut Reader<'_>) -> ParseResult<T>,
    ) -> Result<T, StepError> {
        let parsed = verified_body(record).and_then(|body| {
            let mut reader = Reader(bytes::Reader::new(body));
            if reader.read_array()? != [kind as u8]
                || reader.read_array()? != (segment as u32).to_le_bytes()
            {
                return Err("it belongs to another step or segment");
            }
            if reader.read_array()? != self.header_digest(kind) {
                return Err("it was made for another model, text or options");
            }
            let value = payload(&mut reader)?;
            if reader.0.remaining() == 0 {
                Ok(value)
            } else {
                Err("it is too long")
            }
        });
        parsed.map_err(|reason| StepError::Record {
            kind: kind.name(),
            segment,
            reason,
        })
    }

    pub(super) fn write_stream(&self, segment: usize, streams: &ResidualStreams) -> Vec<u8> {
        let bytes = streams.iter().map(|x| size_of_val(&x[..])).sum();
        self.write(Kind::CalibrationStream, segment, bytes, |writer| {
            streams.iter().for_each(|x| writer.put_f32s(x))
        })
    }

    pub(super) fn read_stream(
        &self,
        segment: usize,
        record: &[u8],
    ) -> Result<ResidualStreams, StepError> {
        let width = self.config().state_width(segment);
        self.parse(Kind::CalibrationStream, segment, record, |reader| {
            self.calibration
                .iter()
                .map(|ids| reader.read_values(ids.len() * width, f32::from_le_bytes))
                .collect()
        })
    }

    pub(super) fn write_embedding_scan(&self, scan: &EmbeddingScan) -> Vec<u8> {
        self.write(Kind::Summary, 0, 0, |writer| {
            writer.put_f64s(&[scan.max_stream_value, scan.max_entry])
        })
    }

    pub(super) fn read_embedding_scan(&self, record: &[u8]) -> Result<EmbeddingScan, StepError> {
        self.parse(Kind::Summary, 0, record, |reader| {
            Ok(EmbeddingScan {
                max_stream_value: reader.read_magnitude()?,
                max_entry: reader.read_magnitude()?,
            })
        })
    }

    pub(super) fn write_layer_scan(&self, segment: usize, scan: &LayerScan) -> Vec<u8> {
        self.write(Kind::Summary, segment, 0, |writer| {
            writer.put_f64s(&[scan.max_stream_value, scan.max_activation]);
            writer.put_per_token(&scan.squared_lengths);
            writer.put(&scan.supported_formats, |set| set.0.to_le_bytes());
            if self.config().extras.has_layer_scalars {
                writer.0.push(scan.halvings.cast_unsigned());
            }
        })
    }

    pub(super) fn read_layer_scan(
        &self,
        segment: usize,
        record: &[u8],
    ) -> Result<LayerScan, StepError> {
        self.parse(Kind::Summary, segment, record, |reader| {
            let max_stream_value = reader.read_magnitude()?;
            let max_activation = reader.read_activation()?;
            let squared_lengths = reader.read_per_token(&self.calibration)?;
            let supported_formats = [reader.read_array()?, reader.read_array()?]
                .map(|bits| StreamFormatSet(u128::from_le_bytes(bits)));
            let halvings = if self.config().extras.has_layer_scalars {
                i8::from_le_bytes(reader.read_array()?)
            } else {
                0
            };
            Ok(LayerScan {
                halvings,
                max_stream_value,
                max_activation,
                squared_lengths,
                supported_formats,
            })
        })
    }

    pub(super) fn write_settings(
        &self,
        segment: usize,
        scales: StreamScales,
        layer_stats: &LayerCalibration,
    ) -> Vec<u8> {
        self.write(Kind::Settings, segment, 0, |writer| {
            // The residual stream's format is its number of fraction bits and its total width in
            // bits.
            writer
                .0
                .extend([scales.format.fraction as u8, scales.format.bits.0]);
            if self.first_feature().is_some() {
                writer.0.extend([scales.shift, scales.head_fraction as u8]);
            }
            writer.put_f64s(&[layer_stats.max_activation]);
            writer.put_per_token(&layer_stats.token_weights);
        })
    }

    pub(super) fn read_settings(
        &self,
        segment: usize,
        record: &[u8],
    ) -> Result<(StreamScales, LayerCalibration), StepError> {
        self.parse(Kind::Settings, segment, record, |reader| {
            let [fraction, bits] = reader.read_array()?;
            let format = |fraction: u8| {
                StreamFormat::all()
                    .find(|stream| stream.fraction == i32::from(fraction) && stream.bits.0 == bits)
                    .ok_or("its residual stream scale is not supported")
            };
            let mut scales = StreamScales::uniform(format(fraction)?);
            if self.first_feature().is_some() {
                let [shift, head_fraction] = reader.read_array()?;
                if shift > LayerFeatures::MAX_STREAM_SHIFT {
                    return Err("it drops too many bits of the residual stream");
                }
                scales.shift = shift;
                scales.head_fraction = format(head_fraction)?.fraction;
            }
            let sequences = if self.is_layer(segment) {
                &self.calibration[..]
            } else {
                &[]
            };
            let layer_stats = LayerCalibration {
                max_activation: reader.read_activation()?,
                token_weights: reader.read_per_token(sequences)?,
            };
            Ok((scales, layer_stats))
        })
    }

    pub(super) fn write_description(&self, segment: usize, description: Description) -> Vec<u8> {
        self.write(Kind::Description, segment, 0, |writer| {
            writer.0.extend(description.logit_fraction.to_le_bytes());
            if let Some(cap) = description.logit_cap {
                writer.0.extend(cap.cap.to_le_bytes());
                writer.0.extend(cap.decay.to_le_bytes());
            }
            writer
                .0
                .extend(encode(&Descriptor::Int16(description.model)));
        })
    }

    pub(super) fn read_description(
        &self,
        segment: usize,
        record: &[u8],
    ) -> Result<Description, StepError> {
        self.parse(Kind::Description, segment, record, |reader| {
            let logit_fraction = i32::from_le_bytes(reader.read_array()?);
            let is_capped =
                segment + 1 == self.segments() && proved_logit_cap(self.config()).is_some();
            let logit_cap = is_capped.then(|| reader.read_cap()).transpose()?;
            let Ok(Descriptor::Int16(model)) = decode(reader.0.rest()) else {
                return Err("it does not describe a 16-bit decoder");
            };
            let expected = Int16Model {
                stream_log: model.stream_log,
                layers: model.layers.clone(),
                head: model.head.clone(),
                ..self.dimensions.clone()
            };
            let matches_plan = model == expected
                && model.layers.len() == usize::from(self.is_layer(segment))
                && model.layers.iter().all(|layer| {
                    layer.gated.is_some() == self.config().gated
                        && layer.features.slice
                            == slices::with_own_norm(self.config().slice(segment - 1))
                });
            if !matches_plan
                || check_descriptor(&model).is_err()
                || logit_fraction.unsigned_abs() > MAX_LOGIT_FRACTION
            {
                return Err("its dimensions differ from the plan's, or a value is out of range");
            }
            Ok(Description {
                model,
                logit_fraction,
                logit_cap,
            })
        })
    }

    /// Writes the float and integer residual streams of every chunk of the test text.
    pub(super) fn write_test_streams(&self, segment: usize, chunks: &[StreamPair]) -> Vec<u8> {
        let bytes = chunks
            .iter()
            .map(|chunk| size_of_val(&chunk.float[..]) + size_of_val(&chunk.integer[..]))
            .sum();
        self.write(Kind::TestStreams, segment, bytes, |writer| {
            for chunk in chunks {
                writer.put_f32s(&chunk.float);
                writer.put(&chunk.integer, i32::to_le_bytes);
            }
        })
    }

    pub(super) fn read_test_streams(
        &self,
        segment: usize,
        record: &[u8],
    ) -> Result<Vec<StreamPair>, StepError> {
        let width = self.config().state_width(segment);
        self.parse(Kind::TestStreams, segment, record, |reader| {
            let read_chunk = |ids: &Vec<u32>| {
                let input = StreamPair::input(ids);
                let float = reader.read_values(input.tokens() * width, f32::from_le_bytes)?;
                let integer =
                    reader.read_values(padded_rows(&input) * width, i32::from_le_bytes)?;
                Ok(StreamPair {
                    input,
                    float,
                    integer,
                })
            };
            self.test_chunks.iter().map(read_chunk).collect()
        })
    }

    /// Writes a layer's statistics: one cosine similarity per test chunk. The embedding has none.
    pub(super) fn write_cosines(&self, segment: usize, cosines: &[f64]) -> Vec<u8> {
        self.write(Kind::Statistics, segment, 0, |writer| {
            writer.put_f64s(cosines)
        })
    }

    pub(super) fn read_cosines(
        &self,
        segment: usize,
        record: &[u8],
    ) -> Result<Vec<f64>, StepError> {
        let count = if self.is_layer(segment) {
            self.test_chunks.len()
        } else {
            0
        };
        self.parse(Kind::Statistics, segment, record, |reader| {
            reader.read_values(count, f64::from_le_bytes)
        })
    }

    /// Writes the statistics of the head.
    pub(super) fn write_totals(&self, totals: &DecoderTotals) -> Vec<u8> {
        self.write(Kind::Statistics, self.segments() - 1, 0, |writer| {
            writer
                .0
                .extend((totals.agreeing_tokens as u32).to_le_bytes());
            writer.put_f64s(&[totals.float_loss, totals.integer_loss, totals.divergence]);
            writer.put_f64s(&totals.logits);
        })
    }

    pub(super) fn read_totals(&self, record: &[u8]) -> Result<DecoderTotals, StepError> {
        self.parse(Kind::Statistics, self.segments() - 1, record, |reader| {
            let mut totals = DecoderTotals::default();
            totals.tokens = self.predicted_tokens();
            totals.agreeing_tokens = u32::from_le_bytes(reader.read_array()?) as usize;
            [totals.float_loss, totals.integer_loss, totals.divergence] = [
                reader.read_array()?,
                reader.read_array()?,
                reader.read_array()?,
            ]
            .map(f64::from_le_bytes);
            totals.logits = reader.read_values(self.test_chunks.len(), f64::from_le_bytes)?;
            if totals.agreeing_tokens <= totals.tokens {
                Ok(totals)
            } else {
                Err("it counts more matching predictions than there are tokens")
            }
        })
    }
}
