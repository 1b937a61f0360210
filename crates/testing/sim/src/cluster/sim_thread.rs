//! Threads that run one at a time, and may be suspended wherever a scheduler could suspend real ones.
//!
//! Each has a stack of its own. It runs until it has no task, or until the code that it runs allows another
//! thread to overtake it ([`engine::Host::pause`]) and chance decides so. Then it sleeps for a while and
//! keeps its locks, as a thread does that loses its processor.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use corosensei::{Coroutine, CoroutineResult, Yielder};
use engine::Pause;

use super::env::Env;
use super::event::{MemberEvent, ThreadName};
use super::executor::Executor;
use super::member::{Done, Halt, Member};
use super::plan::Time;

/// The input of a thread that resumes: the shared state, and a task if it has none.
type Resumed = (Box<Env>, Option<MemberEvent>);

/// The output of a thread that is suspended: the shared state, and why it is.
type Suspended = (Box<Env>, Reason);

/// Why a thread is suspended.
enum Reason {
    /// It has no task.
    Idle,
    /// Other threads run for so long; then it goes on with this step.
    Sleep(Time, Pause),
}

/// One thread of a process.
pub(crate) struct SimThread {
    stack: Coroutine<Resumed, Suspended, (Box<Env>, Halt)>,
    tasks: VecDeque<MemberEvent>,
    /// The next step of the task in which it is suspended.
    suspended_before: Option<Pause>,
    /// A task is scheduled that handles everything that waits.
    pub(crate) is_woken: bool,
}

impl SimThread {
    /// A thread that calls `perform` for each of its tasks.
    pub(crate) fn new(
        member: &Rc<Member>,
        name: ThreadName,
        perform: fn(&Thread<'_>, MemberEvent) -> Done,
    ) -> SimThread {
        let member = Rc::clone(member);
        let run = move |yielder: &Yielder<Resumed, Suspended>, (env, task): Resumed| {
            let thread =
                Thread { member, name, env: Rc::new(RefCell::new(Some(env))), yielder: Some(yielder) };
            let mut task = task;
            let mut executor = Executor::new(&thread);
            loop {
                if let Some(event) = task
                    && let Err(halt) = perform(&thread, event).and_then(|()| executor.run())
                {
                    return (thread.take_env(), halt);
                }
                task = thread.suspend(Reason::Idle);
            }
        };
        SimThread {
            stack: Coroutine::new(run),
            tasks: VecDeque::new(),
            suspended_before: None,
            is_woken: false,
        }
    }

    /// Queues a task. Messages that wait are read together, as from a socket.
    pub(crate) fn push(&mut self, task: MemberEvent) {
        match (self.tasks.back_mut(), task) {
            (Some(MemberEvent::Messages(waiting)), MemberEvent::Messages(more)) => waiting.extend(more),
            (_, task) => self.tasks.push_back(task),
        }
    }

    /// The next step, if it is suspended in the middle of a task.
    pub(crate) fn suspended_before(&self) -> Option<Pause> {
        self.suspended_before
    }

    /// Runs until the thread is suspended. Returns for how long, if it is in the middle of a task.
    pub(crate) fn run(&mut self, env: Box<Env>) -> (Box<Env>, Result<Option<Time>, Halt>) {
        let mut env = env;
        loop {
            let task = match self.suspended_before {
                Some(_) => None,
                None if self.tasks.is_empty() => return (env, Ok(None)),
                None => self.tasks.pop_front(),
            };
            match self.stack.resume((env, task)) {
                CoroutineResult::Yield((back, Reason::Idle)) => (env, self.suspended_before) = (back, None),
                CoroutineResult::Yield((back, Reason::Sleep(time, before))) => {
                    self.suspended_before = Some(before);
                    return (back, Ok(Some(time)));
                }
                CoroutineResult::Return((back, halt)) => return (back, Err(halt)),
            }
        }
    }
}

/// A member, and the shared state, for the code that runs on one of its threads.
pub(crate) struct Thread<'a> {
    pub(crate) member: Rc<Member>,
    pub(crate) name: ThreadName,
    env: Rc<RefCell<Option<Box<Env>>>>,
    /// None for the world itself and for a detached thread, which are never suspended.
    yielder: Option<&'a Yielder<Resumed, Suspended>>,
}

impl<'a> Thread<'a> {
    /// For the world, while no thread runs.
    pub(crate) fn of_world(member: &Rc<Member>, env: Option<Box<Env>>) -> Thread<'a> {
        Thread {
            member: Rc::clone(member),
            name: ThreadName::World,
            env: Rc::new(RefCell::new(env)),
            yielder: None,
        }
    }

    /// The same thread without a borrow, for tasks that own their host. They must run on this thread.
    pub(crate) fn detached(&self) -> Thread<'static> {
        Thread { member: Rc::clone(&self.member), name: self.name, env: Rc::clone(&self.env), yielder: None }
    }

    /// Gives the shared state back.
    pub(crate) fn take_env(&self) -> Box<Env> {
        self.env.take().expect("the thread that runs has the env")
    }

    /// Uses the shared state. No other thread runs meanwhile.
    pub(crate) fn env<T>(&self, act: impl FnOnce(&mut Env) -> T) -> T {
        act(self.env.borrow_mut().as_mut().expect("the thread that runs has the env"))
    }

    /// Lets other threads run for a while.
    pub(crate) fn sleep(&self, time: Time, before: Pause) {
        self.suspend(Reason::Sleep(time, before));
    }

    fn suspend(&self, reason: Reason) -> Option<MemberEvent> {
        let yielder = self.yielder?;
        self.schedule_disk_reads();
        let (env, task) = yielder.suspend((self.take_env(), reason));
        self.env.replace(Some(env));
        task
    }
}
