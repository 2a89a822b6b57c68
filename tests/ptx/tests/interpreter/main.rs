//! Tests the interpreter: instructions against values worked out from the PTX manual, and the
//! checks against faults that are planted in CUDA kernels.

mod checks;
mod cuda;
mod instructions;
mod programs;
