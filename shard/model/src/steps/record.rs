//! The bytes that steps exchange: `magic, version, kind, segment, plan digest, payload, BLAKE3 of all before`, little-endian.
//!
//! Payloads hold no lengths, because the plan fixes them all. A record may come from another machine, so reading is total on any bytes. The
//! checksum finds damage; it does not show that a step was computed honestly.

use super::{Plan, StepError};
use crate::check::language::start;
use crate::fidelity::decoder::Tally;
use crate::fidelity::language::Piece;
use crate::infer::language::padded_rows;
use crate::quantise::language::{EmbeddingScan, LayerScan, SeenLayer, Stream, StreamSet, Streams};
use obelysk_protocol::circuit::descriptor::{Descriptor, LanguageModel};
use obelysk_protocol::circuit::encode::{decode, encode};

const MAGIC: [u8; 4] = *b"OBKQ";
/// Changes with the layout of any record, and whenever a step computes other numbers.
pub(super) const VERSION: u16 = 1;
const CHECKSUM_BYTES: usize = 32;
/// Largest magnitude of a logit's fraction bits: the exponent range of an f64.
const MAX_LOGIT_FRACTION: u32 = 1100;

#[derive(Clone, Copy)]
enum Kind {
    Stream = 1,
    Summary = 2,
    Settings = 3,
    Description = 4,
    Pieces = 5,
    Statistics = 6,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Self::Stream => "calibration stream",
            Self::Summary => "summary",
            Self::Settings => "settings record",
            Self::Description => "description",
            Self::Pieces => "test stream",
            Self::Statistics => "statistics record",
        }
    }
}

/// One segment's part of a descriptor.
pub(super) struct Description {
    /// The model with at most this segment's layer, and with its head only if this segment is the head.
    pub model: LanguageModel,
    /// Of the head: the fraction bits of a logit.
    pub logit_fraction: i32,
}

/// Whether bytes are a whole record of this version, of any kind and plan.
#[must_use]
pub fn is_intact(record: &[u8]) -> bool {
    body(record).is_ok()
}

/// What lies between a record's version and its checksum.
fn body(record: &[u8]) -> Result<&[u8], &'static str> {
    let (checked, checksum) = record.split_last_chunk::<CHECKSUM_BYTES>().ok_or("it is missing or cut off")?;
    let rest = checked.strip_prefix(&MAGIC).ok_or("it is not the output of a step")?;
    let rest = rest.strip_prefix(&VERSION.to_le_bytes()).ok_or("another release made it")?;
    if blake3::hash(checked) == *checksum { Ok(rest) } else { Err("it is damaged") }
}

struct Writer(Vec<u8>);

impl Writer {
    fn put<T: Copy, const N: usize>(&mut self, values: &[T], bytes: impl Fn(T) -> [u8; N]) {
        self.0.extend(values.iter().flat_map(|&value| bytes(value)));
    }

    /// CPUs differ in the bits of a NaN that they produce, so all are written alike.
    fn reals(&mut self, values: &[f64]) {
        self.put(values, |value| if value.is_nan() { f64::NAN } else { value }.to_le_bytes());
    }

    fn floats(&mut self, values: &[f32]) {
        self.put(values, |value| if value.is_nan() { f32::NAN } else { value }.to_le_bytes());
    }

    fn by_token(&mut self, values: &[Vec<Vec<f64>>; 2]) {
        values.iter().flatten().for_each(|sequence| self.reals(sequence));
    }
}

/// What is left of a payload.
struct Reader<'a>(&'a [u8]);

type Parsed<T> = Result<T, &'static str>;

impl Reader<'_> {
    fn array<const N: usize>(&mut self) -> Parsed<[u8; N]> {
        let (first, rest) = self.0.split_first_chunk().ok_or("it is too short")?;
        self.0 = rest;
        Ok(*first)
    }

    fn take<T, const N: usize>(&mut self, count: usize, value: impl Fn([u8; N]) -> T) -> Parsed<Vec<T>> {
        let (first, rest) = self.0.split_at_checked(count.saturating_mul(N)).ok_or("it is too short")?;
        self.0 = rest;
        Ok(first.as_chunks().0.iter().map(|&bytes| value(bytes)).collect())
    }

    /// A finite number that is not negative.
    fn magnitude(&mut self) -> Parsed<f64> {
        let value = f64::from_le_bytes(self.array()?);
        if value.is_finite() && value >= 0.0 { Ok(value) } else { Err("a magnitude is negative or not finite") }
    }

    /// The largest activation, which was an f32.
    fn activation(&mut self) -> Parsed<f64> {
        Some(self.magnitude()?).filter(|&value| value <= f64::from(f32::MAX)).ok_or("an activation is out of range")
    }

    /// Two magnitudes for every token of some sequences.
    fn by_token(&mut self, sequences: &[Vec<u32>]) -> Parsed<[Vec<Vec<f64>>; 2]> {
        let mut all = || sequences.iter().map(|ids| ids.iter().map(|_| self.magnitude()).collect()).collect::<Parsed<_>>();
        Ok([all()?, all()?])
    }
}

impl Plan {
    /// `capacity` is about the payload's size, so that a large one is not copied while it grows.
    fn write(&self, kind: Kind, segment: usize, capacity: usize, payload: impl FnOnce(&mut Writer)) -> Vec<u8> {
        let header = [&MAGIC[..], &VERSION.to_le_bytes(), &[kind as u8], &(segment as u32).to_le_bytes(), &self.digest()];
        let mut writer = Writer(header.concat());
        writer.0.reserve_exact(capacity + CHECKSUM_BYTES);
        payload(&mut writer);
        let checksum = blake3::hash(&writer.0);
        writer.0.extend_from_slice(checksum.as_bytes());
        writer.0
    }

    fn parse<T>(
        &self,
        kind: Kind,
        segment: usize,
        record: &[u8],
        payload: impl FnOnce(&mut Reader<'_>) -> Parsed<T>,
    ) -> Result<T, StepError> {
        let parsed = body(record).and_then(|body| {
            let mut reader = Reader(body);
            if reader.array()? != [kind as u8] || reader.array()? != (segment as u32).to_le_bytes() {
                return Err("it belongs to another step or segment");
            }
            if reader.array()? != self.digest() {
                return Err("it was made for another model, text or options");
            }
            let value = payload(&mut reader)?;
            if reader.0.is_empty() { Ok(value) } else { Err("it is too long") }
        });
        parsed.map_err(|reason| StepError::Record { kind: kind.name(), segment, reason })
    }

    pub(super) fn write_stream(&self, segment: usize, streams: &Streams) -> Vec<u8> {
        let bytes = streams.iter().map(|x| size_of_val(&x[..])).sum();
        self.write(Kind::Stream, segment, bytes, |w| streams.iter().for_each(|x| w.floats(x)))
    }

    pub(super) fn read_stream(&self, segment: usize, record: &[u8]) -> Result<Streams, StepError> {
        self.parse(Kind::Stream, segment, record, |r| {
            self.calibration.iter().map(|ids| r.take(ids.len() * self.config().width, f32::from_le_bytes)).collect()
        })
    }

    pub(super) fn write_embedding_scan(&self, scan: &EmbeddingScan) -> Vec<u8> {
        self.write(Kind::Summary, 0, 0, |w| w.reals(&[scan.stream, scan.entry]))
    }

    pub(super) fn read_embedding_scan(&self, record: &[u8]) -> Result<EmbeddingScan, StepError> {
        self.parse(Kind::Summary, 0, record, |r| Ok(EmbeddingScan { stream: r.magnitude()?, entry: r.magnitude()? }))
    }

    pub(super) fn write_layer_scan(&self, segment: usize, scan: &LayerScan) -> Vec<u8> {
        self.write(Kind::Summary, segment, 0, |w| {
            w.reals(&[scan.stream, scan.active]);
            w.by_token(&scan.lengths);
            w.put(&scan.fits, |set| set.0.to_le_bytes());
        })
    }

    pub(super) fn read_layer_scan(&self, segment: usize, record: &[u8]) -> Result<LayerScan, StepError> {
        self.parse(Kind::Summary, segment, record, |r| {
            let stream = r.magnitude()?;
            let active = r.activation()?;
            let lengths = r.by_token(&self.calibration)?;
            let fits = [r.array()?, r.array()?].map(|bits| StreamSet(u128::from_le_bytes(bits)));
            Ok(LayerScan { stream, active, lengths, fits })
        })
    }

    pub(super) fn write_settings(&self, segment: usize, stream: Stream, seen: &SeenLayer) -> Vec<u8> {
        self.write(Kind::Settings, segment, 0, |w| {
            w.0.extend([stream.fraction as u8, stream.bits.0]);
            w.reals(&[seen.active]);
            w.by_token(&seen.weights);
        })
    }

    pub(super) fn read_settings(&self, segment: usize, record: &[u8]) -> Result<(Stream, SeenLayer), StepError> {
        self.parse(Kind::Settings, segment, record, |r| {
            let [fraction, bits] = r.array()?;
            let stream = Stream::all().find(|stream| stream.fraction == i32::from(fraction) && stream.bits.0 == bits);
            let sequences = if self.is_layer(segment) { &self.calibration[..] } else { &[] };
            let seen = SeenLayer { active: r.activation()?, weights: r.by_token(sequences)? };
            Ok((stream.ok_or("no stream has its scale")?, seen))
        })
    }

    pub(super) fn write_description(&self, segment: usize, description: Description) -> Vec<u8> {
        self.write(Kind::Description, segment, 0, |w| {
            w.0.extend(description.logit_fraction.to_le_bytes());
            w.0.extend(encode(&Descriptor::Language(description.model)));
        })
    }

    pub(super) fn read_description(&self, segment: usize, record: &[u8]) -> Result<Description, StepError> {
        self.parse(Kind::Description, segment, record, |r| {
            let logit_fraction = i32::from_le_bytes(r.array()?);
            let Ok(Descriptor::Language(model)) = decode(std::mem::take(&mut r.0)) else {
                return Err("it does not describe a 16-bit decoder");
            };
            let chosen = LanguageModel {
                stream_log: model.stream_log,
                layers: model.layers.clone(),
                head: model.head.clone(),
                ..self.dimensions.clone()
            };
            let planned = model == chosen
                && model.layers.len() == usize::from(self.is_layer(segment))
                && model.layers.iter().all(|layer| layer.gated.is_some() == self.config().gated);
            if !planned || start(&model).is_err() || logit_fraction.unsigned_abs() > MAX_LOGIT_FRACTION {
                return Err("it has other dimensions than the plan, or a value out of range");
            }
            Ok(Description { model, logit_fraction })
        })
    }

    pub(super) fn write_pieces(&self, segment: usize, pieces: &[Piece]) -> Vec<u8> {
        let bytes = pieces.iter().map(|piece| size_of_val(&piece.float[..]) + size_of_val(&piece.integer[..])).sum();
        self.write(Kind::Pieces, segment, bytes, |w| {
            for piece in pieces {
                w.floats(&piece.float);
                w.put(&piece.integer, i32::to_le_bytes);
            }
        })
    }

    pub(super) fn read_pieces(&self, segment: usize, record: &[u8]) -> Result<Vec<Piece>, StepError> {
        let width = self.config().width;
        self.parse(Kind::Pieces, segment, record, |r| {
            let piece = |ids: &Vec<u32>| {
                let input = Piece::input(ids);
                let float = r.take(input.tokens() * width, f32::from_le_bytes)?;
                let integer = r.take(padded_rows(&input) * width, i32::from_le_bytes)?;
                Ok(Piece { input, float, integer })
            };
            self.test.iter().map(piece).collect()
        })
    }

    /// The statistics of a layer are a cosine for every piece; the embedding has none.
    pub(super) fn write_cosines(&self, segment: usize, cosines: &[f64]) -> Vec<u8> {
        self.write(Kind::Statistics, segment, 0, |w| w.reals(cosines))
    }

    pub(super) fn read_cosines(&self, segment: usize, record: &[u8]) -> Result<Vec<f64>, StepError> {
        let count = if self.is_layer(segment) { self.test.len() } else { 0 };
        self.parse(Kind::Statistics, segment, record, |r| r.take(count, f64::from_le_bytes))
    }

    /// The statistics of the head.
    pub(super) fn write_tally(&self, tally: &Tally) -> Vec<u8> {
        self.write(Kind::Statistics, self.segments() - 1, 0, |w| {
            w.0.extend((tally.agreed as u32).to_le_bytes());
            w.reals(&[tally.float_loss, tally.integer_loss, tally.divergence]);
            w.reals(&tally.logits);
        })
    }

    pub(super) fn read_tally(&self, record: &[u8]) -> Result<Tally, StepError> {
        self.parse(Kind::Statistics, self.segments() - 1, record, |r| {
            let mut tally = Tally::default();
            // The first token of a piece is not predicted.
            tally.tokens = self.test_tokens() - self.test.len();
            tally.agreed = u32::from_le_bytes(r.array()?) as usize;
            [tally.float_loss, tally.integer_loss, tally.divergence] =
                [r.array()?, r.array()?, r.array()?].map(f64::from_le_bytes);
            tally.logits = r.take(self.test.len(), f64::from_le_bytes)?;
            if tally.agreed <= tally.tokens { Ok(tally) } else { Err("more positions agree than there are") }
        })
    }
}
