//! Estimates the peak memory of a compilation from the sizes in a binary.
//!
//! The factors were measured on a Python component and on generated modules that each stress one
//! size. They are not an upper limit: a function crafted to defeat the register allocator can need
//! more.

use wasmparser::{Parser, Payload};

/// The fixed cost of any compilation, in bytes: an engine, plus the stacks and heaps of its
/// threads.
const BASE: u64 = 8 << 20;
/// How many copies of an image's bytes exist while its code is linked: the image itself, plus its
/// data in the output and in the loaded code.
const COPIES: u64 = 4;
/// The bytes that either compiler keeps for each function, however small it is.
const PER_FUNCTION: u64 = 7 << 10;

/// The bytes of memory that a compiler needs per byte of code.
struct Factors {
    /// Per byte of all functions, whose machine code the compiler holds until it links them.
    code: u64,
    /// Per byte of the functions that are being compiled at the same time.
    in_progress: u64,
}

const WINCH: Factors = Factors {
    code: 24,
    in_progress: 100,
};
const CRANELIFT: Factors = Factors {
    code: 16,
    in_progress: 350,
};

/// The memory needed to compile one image, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Footprint {
    /// With Winch.
    pub(super) quick: u64,
    /// With Cranelift.
    pub(super) optimized: u64,
}

impl Footprint {
    /// Estimates a compilation on `threads` threads. Like the compiler, it stops reading the binary
    /// at the first error.
    pub(super) fn of(binary: &[u8], threads: usize) -> Self {
        let mut functions = 0;
        let mut code = 0;
        // The sizes of the largest functions, one for each thread, in ascending order.
        let mut largest = vec![0; threads.max(1)];
        for payload in Parser::new(0).parse_all(binary).map_while(Result::ok) {
            let Payload::CodeSectionEntry(body) = payload else {
                continue;
            };
            let size = body.as_bytes().len() as u64;
            functions += 1;
            code += size;
            if size > largest[0] {
                largest[0] = size;
                largest.sort_unstable();
            }
        }
        // In the worst case, all of the largest functions are compiled at the same time.
        let in_progress: u64 = largest.iter().sum();
        let image = binary.len() as u64;
        let with = |factors: Factors| {
            let retained = code * factors.code + functions * PER_FUNCTION;
            let while_compiling = image + in_progress * factors.in_progress;
            let while_linking = image * COPIES;
            BASE + retained + while_compiling.max(while_linking)
        };
        Self {
            quick: with(WINCH),
            optimized: with(CRANELIFT),
        }
    }
}
