//! Seeded randomness: the same seed gives the same run on every machine.

/// A seeded random number generator. Do not use it for secrets: identities and tokens come from the
/// operating system's generator.
#[derive(Clone, Debug)]
pub struct Rng(fastrand::Rng);

/// The alphabet of Kubernetes' generated names. It has no vowels and no easily confused characters.
const NAME_ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";

impl Rng {
    pub fn seeded(seed: u64) -> Self {
        Self(fastrand::Rng::with_seed(seed))
    }

    /// Creates an independent generator, seeded from this one. Using it does not affect this
    /// generator's later output.
    #[must_use]
    pub fn fork(&mut self) -> Self {
        Self(self.0.fork())
    }

    pub fn next_u64(&mut self) -> u64 {
        self.0.u64(..)
    }

    /// Returns a number in `0..bound`, or zero if `bound` is zero.
    pub fn below(&mut self, bound: u64) -> u64 {
        if bound == 0 { 0 } else { self.0.u64(..bound) }
    }

    /// Returns a random suffix of `length` characters for `metadata.generateName`.
    pub fn name_suffix(&mut self, length: usize) -> String {
        (0..length)
            .map(|_| char::from(NAME_ALPHABET[self.0.usize(..NAME_ALPHABET.len())]))
            .collect()
    }

    /// Returns a lowercase version 4 UUID (RFC 9562).
    pub fn uuid(&mut self) -> String {
        let bits = self.0.u128(..);
        // Set the version to 4, and then the variant to binary 10.
        let bits = (bits & !(0xf << 76)) | (0x4 << 76);
        let bits = (bits & !(0x3 << 62)) | (0x2 << 62);
        let hex = format!("{bits:032x}");
        format!(
            "{}-{}-{}-{}-{}",
            &hex[..8],
            &hex[8..12],
            &hex[12..16],
            &hex[16..20],
            &hex[20..]
        )
    }

    /// A UUID that depends only on `source`, so that all members compute the same one.
    pub fn uuid_of(source: &str) -> String {
        Self::seeded(source.bytes().fold(0, |seed, byte| {
            Self::seeded(seed ^ u64::from(byte)).next_u64()
        }))
        .uuid()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_uuid_carries_its_version_and_variant() {
        let uuid = Rng::seeded(1).uuid();
        assert_eq!(uuid.len(), 36);
        assert_eq!(uuid.as_bytes()[14], b'4');
        assert!(matches!(uuid.as_bytes()[19], b'8' | b'9' | b'a' | b'b'));
        assert_eq!(uuid, Rng::seeded(1).uuid());
    }
}
