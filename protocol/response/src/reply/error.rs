//! Defines the error for a request that the server refuses.

/// An invalid or unsupported field of a request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
#[non_exhaustive]
pub struct RequestError {
    /// Machine-readable error code, as in OpenAI's API.
    pub code: &'static str,
    /// The problem and how to fix it.
    pub message: String,
    /// The field's path, such as `messages[0].role`.
    pub param: String,
}

impl RequestError {
    /// Creates an error about the field `param`.
    #[must_use]
    pub fn invalid_field(code: &'static str, param: &str, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
            param: param.to_owned(),
        }
    }

    /// Creates an error whose message is the field's name, followed by `problem`.
    #[must_use]
    pub fn invalid_value(param: &str, problem: &str) -> Self {
        Self::invalid_field("invalid_value", param, format!("`{param}` {problem}"))
    }

    /// Creates an error about a parameter that the server cannot obey.
    #[must_use]
    pub fn unsupported_parameter(param: &str, hint: &str) -> Self {
        let text = format!("`{param}` is not supported: {hint}");
        Self::invalid_field("unsupported_parameter", param, text)
    }
}
