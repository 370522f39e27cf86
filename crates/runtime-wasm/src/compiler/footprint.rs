//! Estimates the peak memory of a compilation from the sizes in a binary.
//!
//! The factors come from measurements of a Python component, and of generated modules that stress
//! one size each. They are no upper limit: a function that is crafted against the register
//! allocator can need more.

use wasmparser::{Parser, Payload};

/// The bytes of any compilation: an engine, and the stacks and heaps of its threads.
const BASE: u64 = 8 << 20;
/// The copies of an image's bytes while its code is linked: the image itself, and its data in the
/// output and in the loaded code.
const COPIES: u64 = 4;
/// The bytes that either compiler keeps for each function, however small it is.
const PER_FUNCTION: u64 = 7 << 10;

/// The bytes of memory that one compiler needs for each unit of a program.
struct Factors {
    /// For each byte of all functions. The compiler holds their machine code until it links them.
    code: u64,
    /// For each byte of the functions that the threads work on at one time.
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

/// The bytes of memory to compile one image.
#[derive(Clone, Copy, Debug)]
pub(super) struct Footprint {
    /// With Winch.
    pub(super) quick: u64,
    /// With Cranelift.
    pub(super) optimised: u64,
}

impl Footprint {
    /// The estimate for a compilation on this many threads. It reads the binary up to its first
    /// fault, as the compiler does.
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
        let in_progress: u64 = largest.iter().sum();
        let image = binary.len() as u64;
        let with = |factors: Factors| {
            let kept = code * factors.code + functions * PER_FUNCTION;
            let while_compiling = image + in_progress * factors.in_progress;
            let while_linking = image * COPIES;
            BASE + kept + while_compiling.max(while_linking)
        };
        Self {
            quick: with(WINCH),
            optimised: with(CRANELIFT),
        }
    }
}
