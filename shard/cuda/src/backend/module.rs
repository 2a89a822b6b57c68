//! Holds a module of kernels that is compiled apart from the built-in ones.

use crate::device::Device;
use crate::source::ParamKind;
use std::collections::BTreeMap;

/// A compiled module, and the signatures of its kernels.
pub(super) struct KernelModule<D: Device> {
    pub(super) module: D::Module,
    pub(super) kinds: BTreeMap<String, Vec<ParamKind>>,
}
