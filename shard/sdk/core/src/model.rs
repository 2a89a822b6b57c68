//! Defines a registered model.

use crate::{Error, Home, ModelId};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::{VerifyError, link};
use obelysk_runtime::NodeSuite;
use obelysk_runtime::models::model_files::ModelFiles;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::text::texts::TextDecoder;
use std::path::Path;
use std::sync::{Arc, OnceLock};

/// A registered model. Opening one is cheap; each call that needs the weights reads them.
///
/// ```no_run
/// use obelysk_sdk::{Home, Prompt, Request};
///
/// let model = Home::find()?.open("smollm2")?;
/// let answer = model.generate(&Request::new(Prompt::chat(None, "Name a planet.")))?;
/// println!("{}", answer.completion());
/// model.prove(&answer)?.save("proof.obk")?;
/// # Ok::<(), obelysk_sdk::Error>(())
/// ```
#[derive(Clone)]
pub struct Model {
    pub(crate) folder: ModelFolder,
    /// The home folder that opened the model. It records whether the weights were checked.
    pub(crate) home: Option<Home>,
    pub(crate) warning: Option<String>,
    /// Loaded on first use, because a large tokenizer takes longer than a short completion.
    pub(crate) text_decoder: Arc<OnceLock<TextDecoder>>,
}

impl std::fmt::Debug for Model {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Model")
            .field("path", &self.path())
            .field("id", &self.id())
            .finish_non_exhaustive()
    }
}

impl Model {
    /// Opens a model's folder or its `registered.obr` file, without a [`Home`].
    /// Nothing is downloaded or written.
    ///
    /// # Errors
    /// [`Error::Folder`] if the path holds no valid registration.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, Error> {
        let folder = ModelFolder::open_any(&std::path::absolute(path)?)?;
        Ok(Self::new(folder, None))
    }

    pub(crate) fn new(folder: ModelFolder, home: Option<Home>) -> Self {
        Self {
            folder,
            home,
            warning: None,
            text_decoder: Arc::default(),
        }
    }

    /// Returns the model id, which commits to the weights, the tokenizer and the chat template.
    #[must_use]
    pub fn id(&self) -> ModelId {
        self.folder.id
    }

    /// Returns the model's folder.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.folder.path
    }

    /// Returns `true` for a decoder, which generates text, and `false` for an encoder, which embeds
    /// it.
    #[must_use]
    pub fn is_decoder(&self) -> bool {
        self.folder.registered.descriptor.generates()
    }

    /// Returns the warning that a prover chose this registration, if one did.
    #[must_use]
    pub fn warning(&self) -> Option<&str> {
        self.warning.as_deref()
    }

    /// Returns the registration: the model's dimensions, commitments and security parameters.
    #[must_use]
    pub fn registration(&self) -> &Registered {
        &self.folder.registered
    }

    /// Returns the decoder of this model's token ids. It uses only files that the model id covers.
    pub fn text_decoder(&self) -> &TextDecoder {
        self.text_decoder
            .get_or_init(|| TextDecoder::load(&ModelFiles::of(&self.folder)))
    }

    /// Verifies the link proof of `Home::renew`, which shows that `renewed` has this model's hidden
    /// weights. Returns its security in bits.
    ///
    /// # Errors
    /// The reason why the proof is rejected.
    pub fn verify_link(&self, renewed: &Self, proof: &[u8]) -> Result<f64, VerifyError> {
        link::verify::<NodeSuite>(self.registration(), renewed.registration(), proof)
    }
}
