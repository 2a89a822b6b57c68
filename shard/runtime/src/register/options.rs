//! Defines the options for registering a model.

use super::purpose::Purpose;
use super::{Attention, Basis, Format, Precision, Security, TestText, Trees};
use crate::error::RegistrationError;
use crate::proving::device::DeviceChoice;
use crate::{Error, NodeSuite};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::transcript::{HashSuite as _, Poseidon252};
use serde::{Deserialize, Serialize};

/// The hash function that proofs use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
#[non_exhaustive]
pub enum Suite {
    /// Fast on CPUs and GPUs.
    Blake2s,
    /// Cheap to verify in a Starknet contract.
    Poseidon252,
}

impl Suite {
    pub(crate) const fn id(self) -> u8 {
        match self {
            Self::Blake2s => NodeSuite::ID,
            Self::Poseidon252 => Poseidon252::ID,
        }
    }
}

/// Precision of a decoder's weights.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
#[non_exhaustive]
pub enum Weights {
    /// 8 bits with one scale per channel. Whole proofs take less gas, but such a model cannot sample.
    Int8,
    /// 16 bits with one scale per matrix. Precise enough to preserve the answers of published
    /// models.
    Int16,
}

impl Weights {
    /// Returns the weights of a decoder.
    pub(crate) const fn of(descriptor: &Descriptor) -> Option<Self> {
        match descriptor {
            Descriptor::Encoder(_) => None,
            Descriptor::Int8(_) => Some(Self::Int8),
            Descriptor::Int16(_) => Some(Self::Int16),
        }
    }
}

/// Options for `Home::register`. The defaults are those of
/// `obelysk model register`.
///
/// ```
/// # use obelysk_runtime::register as obelysk_sdk;
/// use obelysk_sdk::{RegisterOptions, Weights};
///
/// let options = RegisterOptions::default().weights(Weights::Int8).replace(true);
/// ```
#[derive(Clone, Copy, Debug)]
pub struct RegisterOptions {
    /// One bit for each [`Purpose`].
    purposes: u8,
    pub(crate) replace: bool,
    pub(crate) suite: Suite,
    pub(crate) weights: Option<Weights>,
    pub(crate) hidden: bool,
    pub(crate) accept_low_fidelity: bool,
    pub(crate) test_text: Option<TestText>,
    pub(crate) basis: Option<Basis>,
    pub(crate) precision: Option<Precision>,
    pub(crate) attention: Option<Attention>,
    pub(crate) try_finer: bool,
    pub(crate) slice_weights: Option<u64>,
    pub(crate) format: Option<Format>,
    pub(crate) security: Security,
    pub(crate) trees: Option<Trees>,
    pub(crate) groups: Option<usize>,
    pub(crate) row_log: Option<u8>,
    /// The index of the GPU that encodes and hashes the weights.
    pub(crate) gpu: Option<usize>,
    pub(crate) gpu_only: bool,
}

/// The stored form of the options that a cluster obeys.
#[derive(Serialize, Deserialize)]
#[serde(remote = "RegisterOptions", deny_unknown_fields)]
pub(super) struct StoredOptions {
    purposes: u8,
    replace: bool,
    suite: Suite,
    weights: Option<Weights>,
    accept_low_fidelity: bool,
    test_text: Option<TestText>,
    basis: Option<Basis>,
    precision: Option<Precision>,
    attention: Option<Attention>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    try_finer: bool,
    slice_weights: Option<u64>,
    format: Option<Format>,
    security: Security,
    trees: Option<Trees>,
    groups: Option<usize>,
    #[serde(skip)]
    hidden: bool,
    #[serde(skip)]
    row_log: Option<u8>,
    #[serde(skip)]
    gpu: Option<usize>,
    #[serde(skip)]
    gpu_only: bool,
}

impl Default for RegisterOptions {
    fn default() -> Self {
        Self {
            purposes: 0,
            replace: false,
            suite: Suite::Blake2s,
            weights: None,
            hidden: false,
            accept_low_fidelity: false,
            test_text: None,
            basis: None,
            precision: None,
            attention: None,
            try_finer: false,
            slice_weights: None,
            format: None,
            security: Security::default(),
            trees: None,
            groups: None,
            row_log: None,
            gpu: None,
            gpu_only: false,
        }
    }
}

impl RegisterOptions {
    /// Adds a purpose, from which the suite, trees and weights follow. Options that contradict it,
    /// and models that cannot serve it, are refused before weights are downloaded.
    #[must_use]
    pub fn purpose(mut self, purpose: Purpose) -> Self {
        self.purposes |= 1 << purpose as u8;
        self
    }

    pub(crate) const fn is_for(&self, purpose: Purpose) -> bool {
        self.purposes & (1 << purpose as u8) != 0
    }

    pub(crate) const fn has_purpose(&self) -> bool {
        self.purposes != 0
    }

    /// Replaces a different model that is registered under the same name.
    #[must_use]
    pub fn replace(mut self, replace: bool) -> Self {
        self.replace = replace;
        self
    }

    /// Sets the hash suite of the model's proofs. The default is [`Suite::Blake2s`].
    #[must_use]
    pub fn suite(mut self, suite: Suite) -> Self {
        self.suite = suite;
        self
    }

    /// Sets the precision of a decoder's weights. The default is int16, but a registered name keeps
    /// int8 weights.
    #[must_use]
    pub fn weights(mut self, weights: impl Into<Option<Weights>>) -> Self {
        self.weights = weights.into();
        self
    }

    /// Keeps the weights secret: neither the registration nor the proofs reveal them. Requires an
    /// int16 decoder and the default suite.
    #[must_use]
    pub fn hidden(mut self, hidden: bool) -> Self {
        self.hidden = hidden;
        self
    }

    /// Accepts an integer model whose output differs substantially from the original's.
    #[must_use]
    pub fn accept_low_fidelity(mut self, accept_low_fidelity: bool) -> Self {
        self.accept_low_fidelity = accept_low_fidelity;
        self
    }

    /// Sets the part of the test text on which an int16 decoder's fidelity is measured. It changes
    /// the model id, but no weight. The default is a sample above 17 million weights, or with
    /// separate trees above 537 million.
    #[must_use]
    pub fn test_text(mut self, test_text: impl Into<Option<TestText>>) -> Self {
        self.test_text = test_text.into();
        self
    }

    /// Sets the basis of an int16 decoder's residual stream. It is part of the model id. Without
    /// this option, a registered name keeps its basis. Otherwise models with layer features or
    /// above 268 million weights are rotated, where the architecture allows it.
    #[must_use]
    pub fn basis(mut self, basis: impl Into<Option<Basis>>) -> Self {
        self.basis = basis.into();
        self
    }

    /// Cuts an int16 decoder's layers into slices of at most this many weights, so that no machine
    /// needs a whole layer. Slices are part of the model id. Without this option, a registered name
    /// keeps its slices, and otherwise the limit is 2^30.
    #[must_use]
    pub fn slice_weights(mut self, max_weights: impl Into<Option<u64>>) -> Self {
        self.slice_weights = max_weights.into();
        self
    }

    /// Sets the precision of a 16-bit decoder's intermediate values, which is part of the model id.
    /// Without this option, a registered name keeps its precision, and wide models get the
    /// extended one.
    #[must_use]
    pub fn precision(mut self, precision: impl Into<Option<Precision>>) -> Self {
        self.precision = precision.into();
        self
    }

    /// Sets the precision of a 16-bit decoder's attention weights, which is part of the model id.
    /// It changes no weight, so the source may be the folder of a registered model. Without this
    /// option, a registered name or source keeps its attention. Otherwise a family with finer
    /// defaults gets the fine one where that is possible, and others the standard one.
    #[must_use]
    pub fn attention(mut self, attention: impl Into<Option<Attention>>) -> Self {
        self.attention = attention.into();
        self
    }

    /// If an int16 decoder diverges from its float model by more than 0.001 nats, quantises it again in
    /// the rotated basis and with extended precision, and keeps the best. [`Self::basis`] and
    /// [`Self::precision`] take precedence. Families with finer defaults do this anyway.
    #[must_use]
    pub fn try_finer(mut self, try_finer: bool) -> Self {
        self.try_finer = try_finer;
        self
    }

    /// Sets the registration format of an int16 decoder. An integer model keeps its own format, and
    /// therefore its id.
    #[must_use]
    pub fn format(mut self, format: impl Into<Option<Format>>) -> Self {
        self.format = format.into();
        self
    }

    /// Sets the security level that every proof of the model reaches. It is part of the model id.
    #[must_use]
    pub fn security(mut self, security: Security) -> Self {
        self.security = security;
        self
    }

    /// Sets which segments share their Merkle trees. It is part of the model id. Without this
    /// option, a name that is already registered keeps its trees, as does a source that is a
    /// registered model. Otherwise they are [`Trees::Groups`], except with the Poseidon252 suite.
    /// Only a contract gains from other trees.
    #[must_use]
    pub fn trees(mut self, trees: impl Into<Option<Trees>>) -> Self {
        self.trees = trees.into();
        self
    }

    /// Divides the layers into this many groups, instead of a number that follows from the model's
    /// shape. One proof uses at most one node per group, and each group makes it larger. A count of
    /// one gives two, except for a contract, where it means [`Trees::Joint`]. It is part of the
    /// model id.
    #[must_use]
    pub fn groups(mut self, count: impl Into<Option<usize>>) -> Self {
        self.groups = count.into();
        self
    }

    /// Gives shared trees rows of `2^row_log` cells, instead of a length that follows from the
    /// model's shape. Longer rows make the proofs of large models smaller, and take more memory. It
    /// is part of the model id.
    #[must_use]
    pub fn row_log(mut self, row_log: impl Into<Option<u8>>) -> Self {
        self.row_log = row_log.into();
        self
    }

    /// Refuses a security level that no model reaches with these options, before any download.
    pub(crate) fn check_security(&self) -> Result<(), Error> {
        self.security.check_suite(self.suite.id())
    }

    /// Refuses options with which no float model can be registered, before any download.
    pub(crate) fn check_for_float_model(&self) -> Result<(), Error> {
        let trees = self.likely_trees()?;
        // Only the model's shape decides whether it gets layer groups, so that is checked again later.
        self.check_attention(self.chosen_trees(Some(Trees::Groups))?)?;
        let for_contract = self.suite == Suite::Poseidon252;
        let is_int8 = self.weights == Some(Weights::Int8);
        let is_extended = self.precision == Some(Precision::Extended);
        let error = if self.hidden && (for_contract || is_int8) {
            RegistrationError::HiddenOptions
        } else if let Err(error) = self.check_row_log(trees) {
            error
        } else if is_int8 && self.basis == Some(Basis::Rotated) {
            RegistrationError::BasisNeedsFloatDecoder
        } else if is_int8 && self.slice_weights.is_some() {
            RegistrationError::SlicesNeedFloatDecoder
        } else if is_int8 && is_extended {
            RegistrationError::PrecisionNeedsFloatDecoder
        } else if is_extended && !self.hidden && self.format == Some(Format::V2) {
            RegistrationError::UnsupportedPrecision
        } else {
            return Ok(());
        };
        Err(error.into())
    }

    /// Encodes and hashes the weights on this device; of several GPUs, the first is used. The model
    /// id and all files are the same as with the CPU, which always calibrates and quantises. If the
    /// GPU fails, the CPU takes over and an `Event::Note` says so.
    #[must_use]
    pub fn device(mut self, device: DeviceChoice) -> Self {
        self.gpu = device.first();
        self
    }

    /// Makes a failure of the selected GPU an error, instead of a reason to continue on the CPU.
    #[must_use]
    pub fn gpu_only(mut self, gpu_only: bool) -> Self {
        self.gpu_only = gpu_only;
        self
    }
}
