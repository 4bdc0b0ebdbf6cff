//! Activates and deactivates alarms, and refuses the commands that they forbid.

use nezha_api::etcd::alarm_request::AlarmAction;
use nezha_api::etcd::{AlarmMember, AlarmRequest, AlarmType};

use crate::index::AppliedState;
use crate::txn::Refusal;

/// Maximum number of active alarms: each commit of the index writes all of them.
const ALARMS_MAX: usize = 100;

/// Checks that no alarm forbids a change, as in etcd. `adds_data`: it writes values or grants leases.
pub fn check_alarms(state: &AppliedState, adds_data: bool) -> Result<(), Refusal> {
    if state.has_alarm(AlarmType::Corrupt) {
        Err(Refusal::Alarm(AlarmType::Corrupt))
    } else if adds_data && state.has_alarm(AlarmType::Nospace) {
        Err(Refusal::Alarm(AlarmType::Nospace))
    } else {
        Ok(())
    }
}

pub(super) fn apply(state: &mut AppliedState, request: &AlarmRequest) -> Result<(), Refusal> {
    let alarm = AlarmMember {
        member_id: request.member_id,
        alarm: request.alarm,
    };
    state.alarms.retain(|active| *active != alarm);
    if request.action() == AlarmAction::Activate {
        if state.alarms.len() == ALARMS_MAX {
            return Err(Refusal::TooManyAlarms);
        }
        state.alarms.push(alarm);
    }
    Ok(())
}
