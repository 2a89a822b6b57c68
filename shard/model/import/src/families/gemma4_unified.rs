//! The Gemma 4 models without separate encoders, whose text model is always dense.

use super::{Defaults, Family, gemma4};
use crate::layout::Layout;

pub(super) const FAMILY: Family = Family {
    architecture: "Gemma4UnifiedForCausalLM",
    model_type: "gemma4_unified_text",
    defaults: Defaults {
        positions: 262_144,
        ..gemma4::FAMILY.defaults
    },
    layout: Layout::LLAMA,
    read: |family, fields| gemma4::read_dense(family, fields, 1024),
};
