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
pub use cursor::{NoCall, is_json_object};
pub use key_order::{WrittenTools, attach as attach_key_order};
pub use notation::{NOTATIONS, Notation, call_openings};
pub use offer::{MAX_NAME_BYTES, MAX_TOOLS, STRICT, read_arguments, take_offer};
pub use rules::CallRules;
pub use spacing::restore_spaces;
pub use translated::{CallPiece, FORMAT, chat_tool, leave_out, leave_out_built_in, left_out};
