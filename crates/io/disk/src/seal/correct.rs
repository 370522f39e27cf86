//! Corrects one flipped bit in a message of [`Sealer::without_secret`].
//!
//! A checkpoint is one message with all the names of a volume, so it cannot be read in part. But
//! GCM's tag is linear in the ciphertext (NIST SP 800-38D, section 6.4): flipping bit `j` of the
//! `n`th block from the end adds `x^j * H^(n + 1)` to it, in GF(2^128). The difference between the
//! stored tag and the computed one therefore identifies the bit. That only yields a guess, which
//! counts if [`Sealer::open`] accepts the result.
//!
//! This uses a nonce more than once, so it must never get a secret key.

use ring::aead::Aad;

use super::{HEAD, ID, Sealer, associated};

/// The length of a block of GCM, and of its tag.
const BLOCK: usize = 16;
/// The first bit of a block, which is the field's element 1.
const ONE: u128 = 1 << 127;
/// The element `x^128`, reduced by the field's polynomial.
const REDUCTION: u128 = 0xe1 << 120;

/// Opens a message that has at most one flipped bit.
pub(crate) fn open_correcting(purpose: &str, sealed: &[u8]) -> Option<Vec<u8>> {
    let sealer = Sealer::without_secret();
    if let Ok(plain) = sealer.open(purpose, sealed) {
        return Some(plain);
    }
    // A bit of the head changes the key or the nonce, so each has to be tried.
    let mut suspects = locate(&sealer, purpose, sealed)
        .into_iter()
        .chain(0..HEAD * 8);
    suspects.find_map(|bit| {
        let mut corrected = sealed.to_vec();
        *corrected.get_mut(bit / 8)? ^= 0x80 >> (bit % 8);
        sealer.open(purpose, &corrected).ok()
    })
}

/// Returns the number of the bit after the head that explains a message's wrong tag.
fn locate(sealer: &Sealer, purpose: &str, sealed: &[u8]) -> Option<usize> {
    let (head, rest) = sealed.split_at_checked(HEAD)?;
    let (body, stored) = rest.split_last_chunk::<BLOCK>()?;
    let encrypt = |text: &mut [u8]| {
        let (key, nonce) = sealer.keys[0].derive(&head[1 + ID..]);
        let aad = Aad::from(associated(purpose, head));
        let tag = key.seal_in_place_separate_tag(nonce, aad, text).ok()?;
        Some(u128::from_be_bytes(tag.as_ref().try_into().ok()?))
    };
    // Encrypting twice gives the same ciphertext back, together with its tag.
    let mut text = body.to_vec();
    encrypt(&mut text)?;
    let difference = encrypt(&mut text)? ^ u128::from_be_bytes(*stored);
    if difference.is_power_of_two() {
        return Some((HEAD + body.len()) * 8 + difference.leading_zeros() as usize);
    }
    // The library does not reveal H, but the rule above gives its square. Squaring 128 times leaves
    // an element unchanged, so 127 times gives the root.
    let squared = encrypt(&mut ONE.to_be_bytes())? ^ encrypt(&mut [0; BLOCK])?;
    let hash_key = (0..127).fold(squared, |value, _| multiply(value, value));
    let mut power = squared;
    for start in (0..body.len()).step_by(BLOCK).rev() {
        if let Some(bit) = multiples(power).position(|effect| effect == difference) {
            return Some((HEAD + start) * 8 + bit);
        }
        power = multiply(power, hash_key);
    }
    None
}

/// Returns `x^j * value` for each bit `j` of a block.
fn multiples(value: u128) -> impl Iterator<Item = u128> {
    let times_x = |value: &u128| Some((value >> 1) ^ ((value & 1) * REDUCTION));
    std::iter::successors(Some(value), times_x).take(BLOCK * 8)
}

fn multiply(left: u128, right: u128) -> u128 {
    let terms = multiples(left).enumerate();
    let terms = terms.filter(|(bit, _)| right & (ONE >> bit) != 0);
    terms.fold(0, |sum, (_, term)| sum ^ term)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_bit_is_corrected_in_any_byte_and_two_are_refused() {
        let plain = b"two whole blocks and a part of a third one";
        let mut sealed = Sealer::without_secret().seal("file", plain);
        for at in 0..sealed.len() {
            let mut damaged = sealed.clone();
            damaged[at] ^= 1 << (at % 8);
            assert_eq!(open_correcting("file", &damaged).unwrap(), plain, "{at}");
        }
        assert_eq!(open_correcting("other", &sealed), None);
        assert_eq!(open_correcting("file", &sealed[..3]), None);
        sealed[HEAD] ^= 0b11;
        assert_eq!(open_correcting("file", &sealed), None);
    }
}
