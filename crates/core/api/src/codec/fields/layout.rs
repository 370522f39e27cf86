//! The positions of the large parts of a stored body, which let readers skip them without scanning.

use std::ops::Range;

use serde::de::IgnoredAny;

/// Slices of the large parts of a body. Each is a whole object or list, or is empty if unknown.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Parts<'a> {
    pub(crate) metadata: &'a [u8],
    pub(crate) managed: &'a [u8],
    pub(crate) spec: &'a [u8],
    pub(crate) status: &'a [u8],
}

impl Parts<'_> {
    /// If one of the known parts begins exactly where `rest` does, returns its length. The slices
    /// are compared by address, so they must come from the same body.
    pub(super) fn length_at(&self, rest: &[u8]) -> Option<usize> {
        let parts = [self.metadata, self.managed, self.spec, self.status];
        parts
            .into_iter()
            .find(|part| part.as_ptr() == rest.as_ptr() && !part.is_empty())
            .map(<[u8]>::len)
    }
}

/// The offsets of a body's [`Parts`]. In the default layout, all parts are unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Layout {
    metadata: Range<u32>,
    managed: Range<u32>,
    spec: Range<u32>,
    status: Range<u32>,
}

impl Layout {
    /// Checks a body's syntax and finds its parts. Returns `None` for an unusual body, which a full
    /// parser must then check.
    ///
    /// `checked` holds the parts of a body that is already known to be valid, such as the object's
    /// previous state. A part that equals its counterpart there is not checked again. This only
    /// saves time, and never changes the result.
    pub(crate) fn of(body: &[u8], checked: &Parts<'_>) -> Option<Self> {
        let mut layout = Self::default();
        let part = |span: &mut Range<u32>, at: usize, same: &[u8]| {
            let rest = body
                .get(at..)
                .filter(|rest| matches!(rest.first(), Some(b'{' | b'[')))?;
            let end = if !same.is_empty() && rest.starts_with(same) {
                at + same.len()
            } else {
                value_end(body, at)?
            };
            record(span, at, end)
        };
        let end = object_end(body, 0, |name, at| match name {
            b"metadata" => {
                let end = object_end(body, at, |name, at| match name {
                    b"managedFields" => part(&mut layout.managed, at, checked.managed),
                    _ => value_end(body, at),
                })?;
                record(&mut layout.metadata, at, end)
            }
            b"spec" => part(&mut layout.spec, at, checked.spec),
            b"status" => part(&mut layout.status, at, checked.status),
            _ => value_end(body, at),
        })?;
        (end == body.len()).then_some(layout)
    }

    /// Returns the parts of `body`, which must be the body that this layout was computed from.
    pub(crate) fn parts<'a>(&self, body: &'a [u8]) -> Parts<'a> {
        let [metadata, managed, spec, status] =
            [&self.metadata, &self.managed, &self.spec, &self.status]
                .map(|span| cut(body, span.start, span.end));
        Parts {
            metadata,
            managed,
            spec,
            status,
        }
    }

    /// Returns the raw metadata before and after the value of `managedFields`. Without that field,
    /// the first slice is the whole metadata.
    pub(crate) fn around_managed<'a>(&self, body: &'a [u8]) -> [&'a [u8]; 2] {
        let Range { start, end } = self.metadata;
        let gap = if self.managed.is_empty() {
            end..end
        } else {
            self.managed.clone()
        };
        [cut(body, start, gap.start), cut(body, gap.end, end)]
    }
}

fn cut(body: &[u8], start: u32, end: u32) -> &[u8] {
    &body[start as usize..end as usize]
}

/// Records a part's span and returns its end. Returns `None` if the field occurs twice.
fn record(span: &mut Range<u32>, start: usize, end: usize) -> Option<usize> {
    let before = std::mem::replace(span, u32::try_from(start).ok()?..u32::try_from(end).ok()?);
    before.is_empty().then_some(end)
}

/// Validates the value at a position and returns its end.
fn value_end(body: &[u8], at: usize) -> Option<usize> {
    let mut values =
        serde_json::Deserializer::from_slice(body.get(at..)?).into_iter::<IgnoredAny>();
    values.next()?.ok()?;
    Some(at + values.byte_offset())
}

/// Returns the end of a nonempty object without whitespace or escapes in its field names. `field`
/// receives each name and the start of its value, and returns the value's end.
fn object_end(
    body: &[u8],
    mut at: usize,
    mut field: impl FnMut(&[u8], usize) -> Option<usize>,
) -> Option<usize> {
    let mut opening = b"{\"";
    loop {
        let rest = body.get(at..)?.strip_prefix(opening)?;
        let (name, rest) = rest.split_at(
            rest.iter()
                .position(|&byte| matches!(byte, ..b' ' | b'"' | b'\\'))?,
        );
        at = field(name, body.len() - rest.strip_prefix(b"\":")?.len())?;
        if body.get(at) == Some(&b'}') {
            return Some(at + 1);
        }
        opening = b",\"";
    }
}
