//! Provides the released constructors of statements, and a statement that stores all its circuits.

use crate::circuit::{Circuit, PublicInput};
use crate::transcript::{Digest, HashSuite};
use crate::verifier::error::VerifyError;
use crate::verifier::registered::Registered;
use crate::verifier::registration::Registration;
use crate::verifier::statement::{LazyStatement, StatementView, missing_segment_error};
use std::borrow::Cow;

impl LazyStatement {
    /// Like [`Self::checked`].
    ///
    /// # Errors
    /// As [`Self::checked`].
    pub fn new<S: HashSuite>(
        model: &Registered,
        input: PublicInput,
        mode: u8,
    ) -> Result<Self, VerifyError> {
        Self::checked::<S>(&model.into(), input, mode)
    }

    /// Like [`Self::new`], under the suite that the model is registered for.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn for_registered_suite(
        model: &Registered,
        input: PublicInput,
        mode: u8,
    ) -> Result<Self, VerifyError> {
        let model = &Registration::from(model);
        Self::with_model_id(model, input, mode, model.id())
    }
}

/// The statement of one proof with all its circuits.
#[derive(Debug)]
pub struct Statement {
    /// Public input and claimed output.
    pub input: PublicInput,
    /// One circuit per segment.
    pub circuits: Vec<Circuit>,
    /// Weight-binding mode.
    pub mode: u8,
    /// Model id.
    pub model_id: Digest,
}

impl Statement {
    /// Checks the public input against the model and builds the circuits.
    ///
    /// # Errors
    /// [`VerifyError::Input`], [`VerifyError::Statement`] for an unknown mode,
    /// [`VerifyError::Circuit`].
    pub fn new<S: HashSuite>(
        model: &Registered,
        input: PublicInput,
        mode: u8,
    ) -> Result<Self, VerifyError> {
        Self::build_all(model, LazyStatement::new::<S>(model, input, mode)?)
    }

    /// Like [`Self::new`], under the suite that the model is registered for.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn for_registered_suite(
        model: &Registered,
        input: PublicInput,
        mode: u8,
    ) -> Result<Self, VerifyError> {
        Self::build_all(
            model,
            LazyStatement::for_registered_suite(model, input, mode)?,
        )
    }

    fn build_all(model: &Registered, lazy: LazyStatement) -> Result<Self, VerifyError> {
        let mode = lazy.mode as u8;
        let build = |index| lazy.circuit(model, index).map(Cow::into_owned);
        let circuits = (0..model.segments(&lazy.input).count())
            .map(build)
            .collect::<Result<_, _>>()?;
        Ok(Self {
            input: lazy.input,
            circuits,
            mode,
            model_id: lazy.model_id,
        })
    }
}

impl StatementView for Statement {
    fn input(&self) -> &PublicInput {
        &self.input
    }

    fn mode(&self) -> u8 {
        self.mode
    }

    fn model_id(&self) -> &Digest {
        &self.model_id
    }

    fn circuit(&self, _: &Registered, index: usize) -> Result<Cow<'_, Circuit>, VerifyError> {
        self.circuits
            .get(index)
            .map(Cow::Borrowed)
            .ok_or_else(|| missing_segment_error(index, self.circuits.len()))
    }
}
