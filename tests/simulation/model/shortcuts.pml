/* Raft with the two shortcuts of crates/raft/src/shortcuts.rs, for Spin. The suite `model` sets the bounds and runs it.
 * Macros in lower case have the names of the Rust functions that they mirror.
 *
 * An entry is a bit, and later entries have higher bits. A log is a set of entries, and an index is the log up to there. So
 * `a & b` is the common prefix of two logs, and `a >= b` is Raft's "at least as up to date".
 *
 * These abstractions only add behaviours:
 * - There are no queues. The model keeps what was ever sent in each term, and a member may act on it at any later time,
 *   repeatedly, or never. That covers loss, delay, duplication and reordering, and all timers, windows and batches.
 * - Followers keep no commit index. A candidate has applied any of the committed changes that Raft allows, and as leader it
 *   begins with the lowest commit index.
 * - A member enters a term only by a vote or an append. After other messages it may crash before the term is durable.
 * - The guards `has_echoed` and `Flow::Replicate` are left out. A read does not wait for earlier rounds, or until its
 *   asker has committed its index.
 *
 * These keep the worst case:
 * - Any number of reads and rounds overlap, and the search observes any one read, which begins just before its request or
 *   round is sent. The others affect it only by the responses to their rounds, which may arrive at any time. Each follower
 *   has responded to an earlier round with the lowest report. It responds to this round or a later one at once if it can,
 *   and again at any time, also after a crash or a rollback. Its lowest report counts.
 * - The commit index and the read index of a leader only grow, so a read is observed only while its result could be stale.
 *   A follower that repeats a read uses the lower of two results, so each of them must be fresh.
 * - Unless FOLLOWERS_SYNC_LATER is set, only leaders have unsynced entries. No rule reads those of a follower, so they are
 *   like an append that is still on its way, or is lost.
 *
 * These are assumptions:
 * - An election is one step, so a term has one leader. A member in a failed election is like one that loses messages.
 * - A member knows when its disk was rolled back, and the round that lets it catch up is one step.
 */

#define NONE            MEMBERS
#define BIT(n)          (1 << (n))
#define LOWEST(set)     ((set) & -(set))
#define COVERS(a, b)    (((b) & ~(a)) == 0)
/* Terms count from 0. Each has room for its first entry, two writes and two changes. */
#define FIRST(t)        BIT(5 * (t))
#define OF_TERM(log, t) ((log) & 31 * FIRST(t))

typedef Member {
    short log = 1, disk = 1;
    byte term;
    /* After a rollback: UNCONFIRMED, and then the index up to which it must catch up. */
    short recovering
}
#define UNCONFIRMED (-1)

typedef Term {
    /* The leader's state, while it leads. `applied` counts configuration changes. */
    byte leader = NONE, applied;
    short commit, announced[MEMBERS];
    /* The messages. */
    short appends, acknowledgement[MEMBERS], announcement[MEMBERS]
}

Member member[MEMBERS];
Term terms[TERMS];
byte newest, writes, rollbacks;
/* The entries that change the configuration, and those that any member has committed. */
short changes, committed = 1;

/* The observed read, the term of the leader that gets it, and what was committed when it began. */
mtype = { request, round };
mtype reading;
byte read_term, confirmers;
short needed;
/* In place of `needed`, for a round that began with a stale index. No quorum may confirm it. */
#define TOO_MUCH (-1)
/* By follower, the needed entries that one of its reports since the start of the round lacks. */
short lacks[MEMBERS];
bit is_repeated;

hidden int i, x, y, entries_agree, entries_survive, read_is_fresh, leader_commits_changes, unreached;
#define CHECK(property, holds) property = (holds); assert(property)

/* BEFORE and AFTER are the voters around the membership change, and all other members are learners. A change of several
 * voters has two entries, with a joint configuration between them. c is the number of entries that are applied. */
#define UP_TO_TWO(set)  (((set) != 0) + ((set) != LOWEST(set)))
#define STEPS           UP_TO_TWO(BEFORE ^ AFTER)
#define CHANGES(log)    UP_TO_TWO((log) & changes)
#define INCOMING(c)     ((c) == 0 -> BEFORE : AFTER)
#define OUTGOING(c)     ((c) < STEPS -> BEFORE : AFTER)
#define IS_VOTER(n, c)  (BIT(n) & (INCOMING(c) | OUTGOING(c)))
#define SIZE(set)       (((set) & 1) + ((set) >> 1 & 1) + ((set) >> 2 & 1) + ((set) >> 3))
#define MOST(set, side) (2 * SIZE((set) & side) > SIZE(side))
#define QUORUM(set, c)  (MOST(set, INCOMING(c)) && MOST(set, OUTGOING(c)))

#define M               member[n]
#define T               terms[t]
#define LEADS           (T.leader != NONE)
#define STABLE(n)       (member[n].log & member[n].disk)
#define PAIR(n)         (BIT(T.leader) | BIT(n))
#define HAS_COMMITTED   (T.commit != 0)
#define NONE_PENDING    (T.applied == CHANGES(T.appends))
/* Messages that can have no effect any more are deleted, so that equivalent states are equal. */
#define MAY_FOLLOW(n, t) (member[n].term <= t || rollbacks < ROLLBACKS)
#define UNLESS_OLD(index) (index > T.commit -> index : 0)
#define IS_STALE(index) (!COVERS(read_index, index) || REACH_READ || REACH_REPEAT || ASKER_LOWERS_INDEX)
#define HEARS(n)        (member[n].term <= t && member[n].recovering != UNCONFIRMED)
#define HIGHEST(of)     (of(0) | of(1) | of(2) | of(MEMBERS - 1))

/* The rules. The runner defines each planted bug as 0 or 1. */
#define is_quorum_with(n) (QUORUM(PAIR(n), T.applied) \
    || LEARNER_COUNTS && !IS_VOTER(n, T.applied) \
    || ONE_SIDE_COUNTS && MOST(PAIR(n), INCOMING(T.applied)))
#define counts_itself(n) (!member[n].recovering || ROLLED_BACK_COUNTS || CATCHING_UP_COUNTS && member[n].recovering > 0)
#define allows_shortcuts ((HAS_COMMITTED || BEFORE_FIRST_COMMIT) && (NONE_PENDING || ACROSS_CHANGE))
#define ANNOUNCED(f)     T.announced[f]
#define read_index       (1 | T.commit | (READ_BELOW_ANNOUNCED -> 0 : HIGHEST(ANNOUNCED)))
/* What a response of follower f would now report. Without a report, all that was announced to it counts. */
#define echo(f)          (HEARS(f) && counts_itself(f) -> STABLE(f) : (SILENT_IS_BEHIND -> 0 : ~0))
#define before(f)        (ANNOUNCED(f) & (OLD_REPORT_COUNTS -> 1 : needed & ~lacks[f]))
#define BEFORE_NOW(f)    (ANNOUNCED(f) & echo(f))
#define none_was_ahead(of) COVERS(T.commit, HIGHEST(of))
#define ECHOED           (LATE_ECHO_CONFIRMS -> BIT(MEMBERS) - 1 : confirmers)
#define confirmation     (counts_itself(n) && (M.term <= t || ASKER_OF_ANY_TERM))
#define is_confirmed_by(n) (allows_shortcuts && is_quorum_with(n))
#define SYNCED           (ANNOUNCE_UNSYNCED -> T.appends : STABLE(T.leader))

inline note_commit(index) {
    CHECK(entries_agree, COVERS(index, committed) || COVERS(committed, index));
    committed = committed | index;
    CHECK(entries_survive, COVERS(terms[newest].appends, committed))
}

inline commit_announced() {
    /* The announcement is only a number: x gets at most that many entries of this member's own log. */
    x = 0;
    y = (COMMIT_UNSYNCED -> M.log : STABLE(n));
    i = T.announcement[n];
    do
    :: i -> x = x | LOWEST(y & ~x); i = i - LOWEST(i)
    :: else -> break
    od;
    if
    :: OF_TERM(x, t) || COMMIT_OLD_TERM ->
        CHECK(leader_commits_changes, COVERS(committed, x & changes) || FOLLOWERS_MAY_COMMIT_CHANGES);
        CHECK(unreached, !(REACH_COMMIT && t == TERMS - 1 && T.applied && !COVERS(committed, x)));
        note_commit(x)
    :: else
    fi
}

inline drop_read_if(condition) {
    if
    :: condition ->
        reading = 0; read_term = 0; confirmers = 0; needed = 0; is_repeated = 0;
        lacks[0] = 0; lacks[1] = 0; lacks[2] = 0; lacks[MEMBERS - 1] = 0
    :: else
    fi
}

#define OWN(n) terms[member[n].term]
inline become_follower(who, next_term) {
    if
    :: OWN(who).leader == who ->
        OWN(who).leader = NONE; OWN(who).applied = 0; OWN(who).commit = 0;
        for (y : 0 .. MEMBERS - 1) { OWN(who).acknowledgement[y] = 0; OWN(who).announced[y] = 0 }
        drop_read_if(read_term == member[who].term)
    :: else
    fi;
    member[who].term = next_term;
    for (y : 0 .. TERMS - 1) { terms[y].announcement[who] = (MAY_FOLLOW(who, y) -> terms[y].announcement[who] : 0) }
}

inline append(is_change) {
    x = OF_TERM(T.appends, t) + FIRST(t);
    changes = changes | is_change * x;
    T.appends = T.appends | x;
    member[T.leader].log = T.appends
}

/* Sets x to the members i for which the condition holds. */
inline members_with(condition) {
    x = 0;
    for (i : 0 .. MEMBERS - 1) { x = x | (condition) << i }
}

inline respond(f) {
    confirmers = confirmers | HEARS(f) << f;
    lacks[f] = (needed == TOO_MUCH -> 0 : (lacks[f] | needed & ~echo(f)) & ~T.commit)
}

inline start_round(index) {
    needed = (COVERS(read_index, index) -> index : TOO_MUCH);
    confirmers = 0;
    for (i : 0 .. MEMBERS - 1) { respond(i) }
    reading = round; read_term = t
}

/* Syncs and acknowledges the log up to an index. A leader counts its own copy in the same way. */
inline sync(index) {
    M.disk = index;
    if
    :: OWN(n).leader != NONE && OF_TERM(M.disk, M.term) && M.disk > OWN(n).commit -> OWN(n).acknowledgement[n] = M.disk
    :: else
    fi
}

proctype disk_of(byte n) {
    do
    :: d_step { M.disk != M.log -> sync(STABLE(n) | LOWEST(M.log & ~M.disk)) }
    /* Crashes and restarts, any number of times. A member that loses nothing by it is like one that is silent. */
    :: d_step { M.disk != M.log || M.recovering > 0 ->
        become_follower(n, M.term);
        M.log = M.disk;
        M.recovering = (M.recovering -> UNCONFIRMED : 0) }
    /* Restarts from an image of its first state. */
    :: d_step { rollbacks < ROLLBACKS ->
        rollbacks++;
        become_follower(n, 0);
        M.log = 1; M.disk = 1; M.recovering = UNCONFIRMED }
    :: d_step { M.recovering > 0 && COVERS(STABLE(n), M.recovering) -> M.recovering = 0 }
    od
}

/* What member n does with the messages of term t. */
proctype follower(byte n, t) {
    do
    /* Appends one entry, in place of those that conflict. */
    :: d_step { HEARS(n) && !COVERS(M.log, T.appends) ->
        become_follower(n, t);
        M.log = M.log & T.appends | LOWEST(T.appends & ~M.log);
        if
        :: !FOLLOWERS_SYNC_LATER -> sync(M.log)
        :: else
        fi }
    /* The leader announces to this member, and keeps that whatever the configuration becomes. */
    :: d_step { LEADS && T.leader != n && SYNCED > (ANNOUNCED(n) | T.commit) && allows_shortcuts && is_quorum_with(n) ->
        ANNOUNCED(n) = SYNCED;
        T.announcement[n] = (MAY_FOLLOW(n, t) -> SYNCED : 0) }
    :: d_step { T.announcement[n] && M.term <= t && counts_itself(n) -> commit_announced() }
    /* Asks for a read index. The request has no term and may be forwarded, so it can reach the leader of any term. Without a
     * confirmation for that term it needs a round. */
    :: d_step { !reading && LEADS && T.leader != n && confirmation && IS_STALE(committed) ->
        reading = request; read_term = t; confirmers = BIT(n); needed = committed }
    /* That request arrives. */
    :: d_step { reading == request && read_term == t && confirmers == BIT(n) && is_confirmed_by(n) ->
        CHECK(unreached, !(REACH_READ && t == TERMS - 1 && T.applied && read_index > T.commit));
        CHECK(read_is_fresh, COVERS(read_index & (ASKER_LOWERS_INDEX -> T.commit | STABLE(n) : ~0), needed)) }
    /* Repeats it without the confirmation. */
    :: d_step { reading == request && read_term == t && confirmers == BIT(n) && HAS_COMMITTED ->
        is_repeated = REACH_REPEAT && is_confirmed_by(n) && !COVERS(M.log, read_index) && read_index > T.commit;
        start_round(needed) }
    /* Responds late to the round, or to a later one. */
    :: d_step { reading == round && read_term == t && HEARS(n) -> respond(n) }
    /* Begins to catch up after a round without it: see recovery.rs. */
    :: d_step { M.recovering == UNCONFIRMED && M.term <= t && HAS_COMMITTED && none_was_ahead(BEFORE_NOW) ->
        members_with(HEARS(i));
        if
        :: QUORUM(x, T.applied) -> T.acknowledgement[n] = 0; M.term = t; M.recovering = T.commit
        :: else
        fi }
    od
}

inline elect() {
    for (i : 0 .. MEMBERS - 1) {
        if
        :: votes & BIT(i) -> become_follower(i, t); member[i].disk = member[i].log
        :: else
        fi
    }
    newest = t; T.leader = n; T.applied = known; T.appends = M.log;
    append(false);
    CHECK(entries_survive, COVERS(T.appends, committed))
}

proctype leader_of(byte t) {
    byte n, votes, known;
    do
    /* A candidate has applied each change in its log but the last, since the next one came with that commit index. */
    :: atomic { t == newest + 1 ->
        select (n : 0 .. MEMBERS - 1);
        if
        :: known = CHANGES(M.log & committed)
        :: M.log & committed & changes -> known = CHANGES(M.log) - 1
        fi;
        d_step { members_with(M.log >= member[i].log && !member[i].recovering); votes = x }
        /* Any of the other votes may be lost. */
#define MAY_LOSE(v) if :: v != n && votes & BIT(v) -> votes = votes - BIT(v) :: true fi
        MAY_LOSE(0); MAY_LOSE(1); MAY_LOSE(2); MAY_LOSE(3);
        d_step {
            if
            :: !M.recovering && IS_VOTER(n, known) && QUORUM(votes, known) -> elect()
            :: else
            fi;
            n = 0; votes = 0; known = 0 } }
    :: d_step { LEADS && writes < WRITES && IS_VOTER(T.leader, T.applied) -> writes++; append(false) }
    :: d_step { HAS_COMMITTED && NONE_PENDING && T.applied < STEPS -> append(true) }
    /* Applies a change. It may have learned as a candidate that one of an earlier term is committed. */
    :: d_step { LEADS && T.applied < CHANGES(T.commit | T.appends & committed & FIRST(t) - 1) -> T.applied++ }
    /* Commits the next entry of its term. */
    :: d_step { LEADS && T.commit != T.appends ->
        y = T.appends & 2 * (OF_TERM(T.commit, t) + FIRST(t)) - 1;
        members_with(T.acknowledgement[i] >= y);
        if
        :: QUORUM(x, T.applied) ->
            T.commit = y;
            note_commit(y);
            for (i : 0 .. MEMBERS - 1) {
                T.announced[i] = UNLESS_OLD(T.announced[i]);
                T.acknowledgement[i] = UNLESS_OLD(T.acknowledgement[i]);
                T.announcement[i] = UNLESS_OLD(T.announcement[i])
            }
        :: else
        fi;
        drop_read_if(read_term == t && (reading == request -> !IS_STALE(needed) : COVERS(T.commit, needed))) }
    /* Starts a round, for a read of its own or of any other member. */
    :: d_step { !reading && HAS_COMMITTED && !COVERS(T.commit, committed) -> start_round(committed) }
    /* Ends it with the commit index. */
    :: d_step { reading == round && read_term == t && QUORUM(ECHOED, T.applied) && (needed == TOO_MUCH || none_was_ahead(before)) ->
        CHECK(unreached, !(is_repeated && none_was_ahead(BEFORE_NOW)));
        CHECK(read_is_fresh, COVERS(T.commit, needed)) }
    od
}

/* Member 0 leads, and all have applied its first entry. */
init {
    byte n, t;
    atomic {
        T.leader = 0; T.appends = 1; T.commit = 1;
        for (n : 0 .. MEMBERS - 1) { run disk_of(n) }
        for (t : 0 .. TERMS - 1) {
            run leader_of(t);
            for (n : 0 .. MEMBERS - 1) { run follower(n, t) }
        }
    }
}
