//! Former names of renamed public items, so that programs written against earlier releases keep
//! compiling. Do not use them in new code.

pub(crate) mod root {
    pub use crate::MemoryLog as Memory;
}
