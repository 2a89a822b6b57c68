//! Former names of renamed public items, so that programs written against earlier releases keep
//! compiling. Do not use them in new code.

mod decoder_config;

pub use decoder_config::DecoderConfig;

pub(crate) mod fetch {
    pub use crate::fetch::selected_files as kept_files;
}

impl crate::Pooling {
    #[doc(hidden)]
    pub fn of_mean(self, mean: Vec<f64>) -> Vec<f32> {
        Self::apply_to_mean(self, mean)
    }
}

impl crate::TextTokenizer {
    #[doc(hidden)]
    pub fn encode_first(
        &self,
        text: &str,
        max_tokens: usize,
    ) -> Result<Vec<u32>, crate::ImportError> {
        Self::encode_truncated(self, text, max_tokens)
    }

    #[doc(hidden)]
    pub fn pieces(
        &self,
        text: &str,
        window: usize,
        max_chunks: usize,
    ) -> Result<Vec<Vec<u32>>, crate::ImportError> {
        Self::encode_chunks(self, text, window, max_chunks)
    }
}

impl crate::preset::Preset {
    #[doc(hidden)]
    pub fn count(&self) -> Option<u64> {
        Self::parameter_count(self)
    }

    #[doc(hidden)]
    pub fn check(&self, config: &DecoderConfig) -> Result<(), crate::preset::PresetError> {
        self.check_spec(&config.into())
    }
}
