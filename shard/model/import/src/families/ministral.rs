//! Ministral: Mistral with a window in only some layers.

use super::{Family, mistral};
use crate::layout::Layout;

pub(super) const FAMILY: Family = Family {
    architecture: "MinistralForCausalLM",
    model_type: "ministral",
    defaults: mistral::FAMILY.defaults,
    layout: Layout::LLAMA,
    read: mistral::FAMILY.read,
};
