//! Names what marks a model folder as unpacked from one GGUF or ONNX file.

/// Prefix of the names of the links in an unpacked folder. The file's extension follows it.
pub const LINK_PREFIX: &str = "obelysk-source.";
/// The extension of a GGUF file, and the `quant_method` in the `config.json` that is generated for it.
pub const GGUF: &str = "gguf";

/// Returns whether `name` is a link to weights in an unpacked folder.
#[must_use]
pub fn is_link(name: &str) -> bool {
    name.starts_with(LINK_PREFIX)
}
