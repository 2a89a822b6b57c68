//! Encodes and decodes a descriptor's optional sections: a count, then the tag, length and payload
//! of each section, in ascending order of tags. A section switches on an optional rule, such as
//! *one witness*: circuits that admit at most one answer per input.
//!
//! A section changes what a proof means, so none may be skipped: a descriptor with an unknown tag
//! is rejected.

use super::features::MAX_WORDS;
use super::reader::Reader;
use super::writer::Writer;
use super::{ACTIVATION_ROWS, DecodeError};
use crate::circuit::descriptor::{Descriptor, LayerFeatures, Sections};

/// Tag of the one-witness section, whose payload is empty.
const ONE_WITNESS_TAG: u8 = 1;
/// Tag of the section that lists the features of every layer.
const LAYER_FEATURES_TAG: u8 = 2;
/// The field that errors name for that section.
pub(super) const FEATURES_FIELD: &str = "section.layer_features";
const INVALID_FEATURES: DecodeError = DecodeError::Flag(FEATURES_FIELD, LAYER_FEATURES_TAG);
/// Tag of the section that marks a classifier, whose payload is empty.
const CLASSIFIER_TAG: u8 = 16;
/// The field that [`DecodeError::Flag`] names for an unknown tag.
pub(super) const UNKNOWN_TAG_FIELD: &str = "section.tag";

impl Writer {
    pub(super) fn sections(&mut self, descriptor: &Descriptor) {
        let mut entries: Vec<(u8, Vec<u8>)> = Vec::new();
        if descriptor.sections().one_witness() {
            entries.push((ONE_WITNESS_TAG, Vec::new()));
        }
        if let Some(model) = descriptor
            .int16()
            .filter(|model| model.has_layer_features())
        {
            let mut payload = Self(Vec::new());
            payload.length(model.layers.len());
            for layer in &model.layers {
                payload.i32_vec(&layer.features.to_words());
            }
            entries.push((LAYER_FEATURES_TAG, payload.0));
        }
        if descriptor.is_classifier() {
            entries.push((CLASSIFIER_TAG, Vec::new()));
        }
        self.0.push(entries.len() as u8);
        for (tag, payload) in entries {
            self.0.push(tag);
            self.length(payload.len());
            self.0.extend(payload);
        }
    }
}

impl Reader<'_> {
    /// Reads one or more sections. A count of zero is rejected, because a descriptor without
    /// sections must use version 2 of the encoding.
    pub(super) fn sections(&mut self) -> Result<DecodedSections, DecodeError> {
        let count = self.byte("section.count")?;
        if count == 0 {
            return Err(DecodeError::Flag("section.count", count));
        }
        let mut decoded = DecodedSections::default();
        let mut previous = None;
        for _ in 0..count {
            let tag = self.byte("section.tag")?;
            if previous
                .replace(tag)
                .is_some_and(|previous| previous >= tag)
            {
                return Err(DecodeError::Flag("section.order", tag));
            }
            match tag {
                ONE_WITNESS_TAG => {
                    self.length("section.one_witness", 0)?;
                    decoded.sections = decoded.sections.with_one_witness();
                }
                LAYER_FEATURES_TAG => decoded.layer_features = Some(self.layer_features()?),
                CLASSIFIER_TAG => {
                    self.length("section.classifier", 0)?;
                    decoded.is_classifier = true;
                }
                _ => return Err(DecodeError::Flag(UNKNOWN_TAG_FIELD, tag)),
            }
        }
        Ok(decoded)
    }

    fn layer_features(&mut self) -> Result<Vec<LayerFeatures>, DecodeError> {
        let length = self.length(FEATURES_FIELD, usize::MAX)?;
        let mut payload = Reader::new(self.take(FEATURES_FIELD, length)?);
        let layers = payload.layers(|payload| {
            let words = payload.bounded_i32_vec(FEATURES_FIELD, MAX_WORDS)?;
            LayerFeatures::from_words(&words).ok_or(INVALID_FEATURES)
        })?;
        (payload.0.remaining() == 0)
            .then_some(layers)
            .ok_or(INVALID_FEATURES)
    }
}

/// The sections of a descriptor whose other fields are still to be read.
#[derive(Default)]
pub(super) struct DecodedSections {
    sections: Sections,
    is_classifier: bool,
    layer_features: Option<Vec<LayerFeatures>>,
}

impl DecodedSections {
    /// Adds the sections to a descriptor with the kind byte `kind`.
    pub(super) fn apply(self, descriptor: &mut Descriptor, kind: u8) -> Result<(), DecodeError> {
        let wrong_kind = || DecodeError::Flag("kind", kind);
        if self.is_classifier != descriptor.is_classifier() {
            return Err(wrong_kind());
        }
        descriptor
            .set_sections(&self.sections)
            .map_err(|_| wrong_kind())?;
        let Some(features) = self.layer_features else {
            return Ok(());
        };
        let Descriptor::Int16(model) = descriptor else {
            return Err(wrong_kind());
        };
        let has_full_tables = model
            .layers
            .iter()
            .all(|l| l.activation.len() == ACTIVATION_ROWS);
        if features.len() != model.layers.len() || !has_full_tables {
            return Err(INVALID_FEATURES);
        }
        for (layer, features) in model.layers.iter_mut().zip(features) {
            layer.features = features;
        }
        // A section without any feature would be a second encoding of a plain model.
        model
            .has_layer_features()
            .then_some(())
            .ok_or(INVALID_FEATURES)
    }
}
