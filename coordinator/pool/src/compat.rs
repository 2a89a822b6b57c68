//! Former names of renamed public items, so that programs written against earlier releases keep
//! compiling. Do not use them in new code.

pub(crate) mod command {
    pub use crate::command::AmountArgs as SumArgs;
    pub use crate::command::PoolLocationArgs as PlaceArgs;
    pub use crate::command::ReadArgs as LookArgs;
    pub use crate::command::ViewingKeyKind as Sight;
}
