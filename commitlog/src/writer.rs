//! Group commit. Records appended while groups are in flight accumulate in the next group.

use std::rc::{Rc, Weak};

use bb_mutants::Mutant;
use bb_nvme::Durability;
use bb_runtime::{Buf, BufMut};

use crate::group::{HeaderFields, seal};
use crate::ids::Lsn;
use crate::log::{FormingGroup, Inner, SubmittedGroup};

/// Submits groups until the log is dropped or fails. There is no timer: a group is submitted when a
/// write buffer is free and the executor has no other ready task.
pub(crate) async fn run(weak: Weak<Inner>) {
    let Some((rt, wake)) =
        weak.upgrade().map(|inner| (inner.rt.clone(), inner.wake_writer.clone()))
    else {
        return;
    };
    loop {
        let woken = wake.notified();
        let Some(inner) = weak.upgrade() else { return };
        if inner.state.borrow().failed.is_some() {
            return;
        }
        if inner.can_submit() {
            drop(inner);
            // Let a burst of appends join one group, because each group costs a write and a flush.
            rt.until_idle().await;
            let Some(inner) = weak.upgrade() else { return };
            while inner.can_submit() {
                inner.submit();
            }
            continue;
        }
        drop(inner);
        woken.await;
    }
}

impl Inner {
    fn can_submit(&self) -> bool {
        let state = self.state.borrow();
        state.failed.is_none()
            && !state.idle_buffers.is_empty()
            && !self.next_group_awaits_unmap(&state)
            && !state.next_group_awaits_window()
            && (state.forming.is_some() && state.submit_requested || !state.closed.is_empty())
    }

    /// Seals the oldest waiting group and starts its write.
    fn submit(self: &Rc<Self>) {
        let (lsn, buf) = {
            let mut state = self.state.borrow_mut();
            if state.closed.is_empty() {
                state.close_forming(self, false);
            }
            let group = state.closed.pop_front().expect("checked by can_submit");
            let mut buf = state.idle_buffers.pop().expect("checked by can_submit");
            self.seal_into(&mut state, &group, &mut buf);
            let end = group.lsn + group.span as u64;
            state.in_flight.push_back(SubmittedGroup {
                end,
                bytes: buf.len() as u64,
                submitted_at: self.rt.cached_now(),
                done: false,
                completion: group.completion.clone(),
            });
            if Mutant::LogAckBeforeDurable.is_active() {
                group.completion.resolve(Ok(()));
            }
            state.recycle_buffer(group.bytes);
            (group.lsn, buf)
        };
        self.rt.spawn_detached(|| self.clone().write_group(lsn, buf));
    }

    fn seal_into(&self, state: &mut crate::log::State, group: &FormingGroup, buf: &mut BufMut) {
        let written = group.bytes.len().next_multiple_of(crate::format::BLOCK);
        buf.set_len(written);
        buf[..group.bytes.len()].copy_from_slice(&group.bytes);
        let stamp = HeaderFields {
            identity: &self.identity,
            incarnation: state.superblock.incarnation,
            sequence: state.next_sequence,
            lsn: group.lsn,
            durable_through: state.durable_through,
            trim: state.superblock.trim,
            span_bytes: group.span,
            record_count: group.records,
            previous_crc: state.previous_crc,
            external_slots: group.external_slots,
        };
        // Marks that were dropped since the group was opened leave entries of zeros.
        let externals = state.externals.iter().map(|(t, l)| (*t, *l));
        let externals = externals.chain(std::iter::repeat((0, 0))).take(group.external_slots);
        state.previous_crc = seal(buf, group.bytes.len(), &stamp, externals);
        state.next_sequence += 1;
        state.stats.groups += 1;
        state.stats.group_bytes += written as u64;
    }

    async fn write_group(self: Rc<Self>, lsn: u64, buf: BufMut) {
        let end_of_lap = lsn % self.ring_bytes + buf.len() as u64;
        assert!(end_of_lap <= self.ring_bytes, "a group never straddles the end of the ring");
        let view = buf.freeze();
        let offset = crate::format::RING_OFFSET + lsn % self.ring_bytes;
        let written = self.dev.write(offset, view.clone(), Durability::Durable).await;
        if let Err(error) = written {
            self.fail(&format!("writing a group at LSN {lsn}: {error}"));
            return;
        }
        let buf = self.reclaim_buffer(view).await;
        self.state.borrow_mut().idle_buffers.push(buf);
        self.group_written(lsn);
    }

    /// Recovers the write buffer, or allocates a new one if the device still references it.
    async fn reclaim_buffer(&self, view: Buf) -> BufMut {
        match view.try_into_mut() {
            Ok(mut buf) => {
                buf.set_len(self.group_bytes_max);
                buf
            }
            Err(_shared) => self.pool.alloc(self.group_bytes_max).await,
        }
    }

    /// Marks a group as written and acknowledges, in order, the groups that are now durable.
    fn group_written(self: &Rc<Self>, lsn: u64) {
        {
            let mut state = self.state.borrow_mut();
            if let Some(group) =
                state.in_flight.iter_mut().filter(|group| group.end > lsn).min_by_key(|g| g.end)
            {
                group.done = true;
            }
            while state.in_flight.front().is_some_and(|group| group.done) {
                if let Some(group) = state.in_flight.pop_front() {
                    state.durable_through = group.end;
                    state.write_times.groups += 1;
                    state.write_times.bytes += group.bytes;
                    state.write_times.took += self.rt.cached_now().since(group.submitted_at);
                    group.completion.resolve(Ok(()));
                }
            }
            let through = Lsn(state.durable_through);
            state.streams.durable(through);
        }
        if self.can_submit() {
            self.wake_writer.notify_all();
        }
        self.changed.notify_all();
        self.trim_if_worthwhile();
    }
}
