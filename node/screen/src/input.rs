//! Keys and movements on their way to a guest that may change its machine at any moment.
//!
//! A QEMU ignores the release of a key that another one has seen pressed, and the guest would repeat that key for ever. So an ordinary key is
//! pressed and released at once; viewers repeat a held key themselves. Shift and its like, and the pointer's buttons, are pressed again for each machine.

use std::collections::VecDeque;

use crate::requests::{Key, Pointer, Request};

/// Number of events that wait before the viewer has to.
const WAITING_MAX: usize = 1024;
/// Most keys that count as held: a keyboard has eight such.
const HELD_MAX: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Event {
    Stroke(Key),
    Modifier { key: Key, down: bool },
    Pointer(Pointer),
}

/// See the module's text. One event is under way at a time, so at most one is in doubt when a machine dies.
#[derive(Debug, Default)]
pub(crate) struct Input {
    waiting: VecDeque<Event>,
    /// The first of those is under way.
    is_sent: bool,
    /// The keys and buttons that the guest knows as down.
    held: Vec<Key>,
    pointer: Option<Pointer>,
}

fn is_modifier(key: Key) -> bool {
    match key.scancode {
        // Shift, Ctrl, Alt and the system key, left and right.
        Some(place) => [0x2a, 0x36, 0x1d, 0x9d, 0x38, 0xb8, 0xdb, 0xdc].contains(&place),
        // The same and AltGr, without the two locks in between.
        None => matches!(key.symbol, 0xffe1..=0xffe4 | 0xffe7..=0xffee | 0xfe03 | 0xff7e),
    }
}

impl Input {
    pub(crate) fn key(&mut self, key: Key, down: bool) {
        if is_modifier(key) {
            self.waiting.push_back(Event::Modifier { key, down });
        } else if down {
            self.waiting.push_back(Event::Stroke(key));
        }
    }

    pub(crate) fn pointer(&mut self, now: Pointer) {
        // Of a movement only the end counts; the places at which buttons change stay.
        let moves = |event: &Event| matches!(event, Event::Pointer(it) if it.buttons == now.buttons);
        if self.waiting.len() >= 2 && self.waiting.iter().rev().take(2).all(moves) {
            self.waiting.pop_back();
        }
        self.waiting.push_back(Event::Pointer(now));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.waiting.len() >= WAITING_MAX
    }

    pub(crate) fn is_under_way(&self) -> bool {
        self.is_sent
    }

    /// The next event as RFB, and whether it is of the keyboard.
    pub(crate) fn next(&mut self) -> Option<(Vec<u8>, bool)> {
        let event = *self.waiting.front().filter(|_| !self.is_sent)?;
        self.is_sent = true;
        let mut bytes = Vec::new();
        match event {
            Event::Stroke(key) => [true, false].into_iter().for_each(|down| Request::Key { key, down }.put(&mut bytes)),
            Event::Modifier { key, down } => Request::Key { key, down }.put(&mut bytes),
            Event::Pointer(pointer) => Request::Pointer(pointer).put(&mut bytes),
        }
        Some((bytes, !matches!(event, Event::Pointer(_))))
    }

    /// The guest has the event that was under way.
    pub(crate) fn taken(&mut self) {
        if !std::mem::take(&mut self.is_sent) {
            return;
        }
        match self.waiting.pop_front() {
            Some(Event::Modifier { key, down }) => {
                self.held.retain(|held| *held != key);
                self.held.extend((down && self.held.len() < HELD_MAX).then_some(key));
            }
            Some(Event::Pointer(pointer)) => self.pointer = Some(pointer).filter(|it| it.buttons != 0),
            Some(Event::Stroke(_)) | None => {}
        }
    }

    /// The keys that may be down once all that waits has arrived, or only some of it.
    fn modifiers(&self) -> Vec<Key> {
        let waiting = self.waiting.iter().filter_map(|event| match event {
            Event::Modifier { key, .. } => Some(*key),
            Event::Stroke(_) | Event::Pointer(_) => None,
        });
        let mut all = Vec::new();
        for key in self.held.iter().copied().chain(waiting) {
            if all.len() < HELD_MAX && !all.contains(&key) {
                all.push(key);
            }
        }
        all
    }

    pub(crate) fn release_all(&mut self) {
        let keys = self.modifiers().into_iter().map(|key| Event::Modifier { key, down: false });
        self.waiting.extend(keys.chain(self.pointer.map(|it| Event::Pointer(Pointer { buttons: 0, ..it }))));
    }

    /// Nothing waits for a later guest, except that it learns which keys are up: it may be the same one.
    pub(crate) fn forget(&mut self) {
        let strokes =
            self.modifiers().into_iter().flat_map(|key| [true, false].map(|down| Event::Modifier { key, down }));
        *self = Self { waiting: strokes.collect(), ..Self::default() };
    }

    /// The next machine has not seen what is held. A stroke that was under way is given to it unless it `may_have_arrived`.
    pub(crate) fn begin_again(&mut self, may_have_arrived: bool) {
        if std::mem::take(&mut self.is_sent) && may_have_arrived {
            self.waiting.pop_front_if(|event| matches!(event, Event::Stroke(_)));
        }
        let keys = self.held.drain(..).map(|key| Event::Modifier { key, down: true });
        for event in keys.chain(self.pointer.take().map(Event::Pointer)) {
            self.waiting.push_front(event);
        }
    }
}
