//! Tool calling. The model's own chat template describes the tools, and calls are read from the
//! tokens of the answer, so a call is as proved as any answer.

mod arguments;
mod cursor;
mod key_order;
mod literal;
mod notation;
mod offer;
mod rules;
mod spacing;
mod translated;

pub use arguments::ArgumentReader;
pub use cursor::NoCall;
pub(crate) use cursor::is_json_object;
pub(crate) use key_order::WrittenTools;
pub use key_order::attach as attach_key_order;
pub use notation::{NOTATIONS, Notation, call_openings};
pub use offer::{MAX_NAME_BYTES, STRICT};
pub(crate) use offer::{MAX_TOOLS, read_arguments, take_offer};
pub use rules::CallRules;
pub(crate) use spacing::restore_spaces;
pub(crate) use translated::{CallPiece, chat_tool, leave_out, leave_out_built_in};
pub use translated::{FORMAT, left_out};
