//! A container's spec, kept as text while its pod rests.

use std::ops::Deref;
use std::sync::OnceLock;

use crate::typed::Container;

/// A container's spec. The typed form is several times larger than the text.
#[derive(Debug)]
pub(crate) struct Spec {
    /// The name, which is readable without decoding.
    pub(crate) name: String,
    text: Box<[u8]>,
    typed: OnceLock<Box<Container>>,
}

impl Spec {
    pub(crate) fn new(typed: Container) -> Self {
        Self { name: typed.name.clone(), text: Box::default(), typed: OnceLock::from(Box::new(typed)) }
    }

    /// Drops the typed form until its next use.
    pub(crate) fn rest(&mut self) {
        if let Some(typed) = self.typed.take().filter(|_| self.text.is_empty()) {
            self.text = serde_json::to_vec(&typed).expect("a container is JSON").into();
        }
    }
}

impl Deref for Spec {
    type Target = Container;

    fn deref(&self) -> &Container {
        let decode = || serde_json::from_slice::<Box<Container>>(&self.text).expect("the same type wrote the text");
        self.typed.get_or_init(decode)
    }
}
