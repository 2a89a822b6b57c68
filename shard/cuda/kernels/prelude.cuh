// Types and macros that every kernel uses. SHARED refers to the launch's dynamic shared
// memory, aligned for any element type.
typedef unsigned int u32;
typedef int i32;
typedef unsigned long long u64;
typedef long long i64;
#define SHARED(type, name) \
    extern __shared__ __align__(16) unsigned char shared_bytes[]; \
    type* name = (type*)shared_bytes
// Whether int8 products use tensor cores.
#ifndef TENSOR_CORES
#if defined(__CUDA_ARCH__) && __CUDA_ARCH__ >= 800
#define TENSOR_CORES 1
#else
#define TENSOR_CORES 0
#endif
#endif
