//! The stored form of the leader's rollout decisions.

use std::sync::Arc;

use state::{KeptTasks, PreviousSpec, Revert, Transition, TransitionBasis};
use types::{Fault, Slot, UpdateState};

use super::history::{files_from_wire, files_to_wire};
use super::stored_fault;
use crate::{id, id_bytes, store_v1 as form};

pub(super) fn to_wire(transition: &Transition) -> form::SetRollout {
    let Transition { basis, revert, .. } = transition;
    let number = |slot: &Slot| match slot {
        Slot::Replica(number) => *number,
        Slot::Node => 0,
    };
    let (kept, kept_slots) = match &transition.kept {
        KeptTasks::Both => (0, Vec::new()),
        KeptTasks::Stable => (1, Vec::new()),
        KeptTasks::New => (2, Vec::new()),
        KeptTasks::NewInSlots(slots) => (3, slots.iter().map(number).collect()),
    };

    form::SetRollout {
        service: id_bytes(transition.service.0),
        expect_spec_version: basis.spec_version,
        expect_delivery: Some((&basis.delivery).into()),
        expect_update_state: basis.update.map_or("", UpdateState::name).to_owned(),
        expect_ready_new_tasks: basis.ready_new_tasks,
        revert_spec: revert.as_ref().map(|it| (&*it.spec).into()),
        revert_files: revert.as_ref().map(|it| files_to_wire(&it.files)).unwrap_or_default(),
        delivery: Some((&transition.delivery).into()),
        update: transition.update.as_ref().map(Into::into),
        previous: match transition.previous {
            PreviousSpec::Unchanged => 0,
            PreviousSpec::Nothing => 1,
            PreviousSpec::Stable => 2,
        },
        kept,
        kept_slots,
    }
}

pub(super) fn from_wire(form: form::SetRollout) -> Result<Transition, Fault> {
    let unknown = || stored_fault("is a rollout decision that this version does not know");
    let slot = |number: &u32| if *number == 0 { Slot::Node } else { Slot::Replica(*number) };
    let basis = TransitionBasis {
        spec_version: form.expect_spec_version,
        delivery: form.expect_delivery.unwrap_or_default().try_into()?,
        update: match form.expect_update_state.as_str() {
            "" => None,
            name => Some(UpdateState::from_name(name).ok_or_else(unknown)?),
        },
        ready_new_tasks: form.expect_ready_new_tasks,
    };
    let files = files_from_wire(&form.revert_files)?;
    let spec = form.revert_spec.map(TryInto::try_into).transpose()?;

    Ok(Transition {
        service: id(&form.service, "service")?,
        basis,
        revert: spec.map(|spec| Revert { spec: Arc::new(spec), files }),
        delivery: form.delivery.unwrap_or_default().try_into()?,
        update: form.update.map(TryInto::try_into).transpose()?,
        previous: match form.previous {
            0 => PreviousSpec::Unchanged,
            1 => PreviousSpec::Nothing,
            2 => PreviousSpec::Stable,
            _ => return Err(unknown()),
        },
        kept: match form.kept {
            0 => KeptTasks::Both,
            1 => KeptTasks::Stable,
            2 => KeptTasks::New,
            3 => KeptTasks::NewInSlots(form.kept_slots.iter().map(slot).collect()),
            _ => return Err(unknown()),
        },
    })
}
