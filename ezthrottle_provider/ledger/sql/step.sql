-- Applies a step (steps.py has the rule). The twin of lua/step.lua.
--
-- A step is one INSERT into a view. One statement is one call into SQLite, so the file's lock is never held while its
-- holder waits for Python's GIL. An entry that rejects aborts the statement. Afterwards `answer` has the counts.
--
-- Each inserted row has an entry, a row of usage and a swap, any of which may be NULL. The usage is in the last rows.
-- A step with only fixed windows goes to `part`. Any other goes to `any_part`, which does more before and after.
--
-- All of this belongs to one connection. Nothing here is stored in the file. The constants are those of steps.py.

CREATE TEMP VIEW part (
    now, may_reject, position,
    account, label, kind, amount, length_s, ends, "check", cost, opens, estimate, alert_at, holds_open, is_sample, spare,
    customer, unit, at, day_starts, day_ends, terms_id, terms, used, "over", entry,
    swapped, state_before, state_after, state_ends
) AS SELECT 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0;
CREATE TEMP VIEW any_part AS SELECT * FROM part;

-- It has a row for each position. A counter that is not found has the defaults, and no `ends`.
CREATE TEMP TABLE answer (
    position INTEGER PRIMARY KEY,
    label,
    ends,
    used NOT NULL ON CONFLICT REPLACE DEFAULT 0,
    previous NOT NULL ON CONFLICT REPLACE DEFAULT 0,
    weighted NOT NULL ON CONFLICT REPLACE DEFAULT 0,  -- what a sliding window counter adds for its previous window
    open NOT NULL ON CONFLICT REPLACE DEFAULT 0,
    opened_at NOT NULL ON CONFLICT REPLACE DEFAULT 0,
    mean NOT NULL ON CONFLICT REPLACE DEFAULT 0,
    alerted NOT NULL ON CONFLICT REPLACE DEFAULT 0,  -- the highest count since its first alert
    cost,
    rose_from
);

CREATE TEMP TRIGGER apply_part INSTEAD OF INSERT ON part BEGIN
    INSERT INTO swap SELECT new.swapped, new.state_before, new.state_after, new.state_ends WHERE new.swapped IS NOT NULL;

    -- Read the counter. The clock may have been set back.
    UPDATE answer SET label = new.label, cost = new.cost, rose_from = NULL,
        (ends, used, previous, weighted, open, opened_at, mean, alerted) = (
            SELECT
                CASE WHEN new.length_s
                    THEN min(ends, new.now + new.length_s * (1 + (new.kind = 'sliding-window-counter'))) ELSE ends END,
                used,
                previous,
                CASE WHEN previous THEN CAST(previous * min(1, (ends - new.now) / new.length_s - 1) AS INTEGER) END,
                CASE WHEN opened_at > new.now - 60 THEN open END,
                opened_at,
                mean,
                alerted
            FROM ezthrottle_counts WHERE account = new.account AND label = new.label AND ends > new.now
        )
    WHERE position = new.position;

    SELECT RAISE(ABORT, 'no room') FROM answer WHERE position = new.position AND new."check" AND new.may_reject AND NOT (
        used + weighted + open * new.estimate < new.amount AND used + weighted + new.cost <= new.amount
    );

    -- A refund begins no window, unless the calendar has begun it.
    UPDATE answer SET
        ends = CASE
            WHEN new.kind = 'moving-window' THEN new.now + new.length_s
            WHEN new.kind = 'sliding-window-counter' THEN ifnull(ends, new.now + 2 * new.length_s)
            ELSE ifnull(ends, new.ends) END,
        used = CASE
            WHEN new.kind != 'fixed-window' THEN max(0, used + new.cost)
            WHEN typeof(used + new.cost) = 'real' THEN round(used + new.cost, 9)
            ELSE used + new.cost END,
        previous = max(0, previous + min(0, used + new.cost)),
        open = max(0, open + new.opens),
        opened_at = CASE WHEN new.opens > 0 THEN new.now ELSE opened_at END,
        mean = CASE
            WHEN NOT new.is_sample THEN mean
            WHEN mean THEN mean + (new.cost + new.estimate - mean) / 8.0
            ELSE new.cost + new.estimate END,
        rose_from = CASE
            WHEN new.alert_at
                AND round(used + weighted + new.cost, 9) - new.holds_open * max(0, open + new.opens)
                    > max(alerted, used + weighted - new.holds_open * open)
                AND round(used + weighted + new.cost, 9) - new.holds_open * max(0, open + new.opens) >= new.alert_at
            THEN max(alerted, used + weighted - new.holds_open * open) END
    WHERE position = new.position AND (new.cost OR new.opens)
        AND (ends IS NOT NULL OR new.cost > 0 OR new.opens > 0 OR NOT new.length_s);

    INSERT INTO save VALUES (new.position, new.account, new.kind, new.holds_open, new.cost OR new.opens);

    INSERT INTO usage_row
    SELECT new.customer, new.unit, new.at, new.day_starts, new.day_ends, new.terms_id, new.terms, new.used, new."over", new.entry
    WHERE new.customer IS NOT NULL;
END;

-- See file_limits.py.
CREATE TEMP VIEW swap (name, state_before, state_after, ends) AS SELECT 0, 0, 0, 0;
CREATE TEMP TRIGGER swap INSTEAD OF INSERT ON swap BEGIN
    SELECT RAISE(ABORT, 'swapped') WHERE (SELECT state FROM ezthrottle_limits WHERE name = new.name) IS NOT new.state_before;
    REPLACE INTO ezthrottle_limits SELECT new.name, new.state_after, new.ends WHERE new.state_after IS NOT NULL;
    DELETE FROM ezthrottle_limits WHERE new.state_after IS NULL AND name = new.name;
END;

-- Within the trigger that has read the table, SQLite would copy the row to a temporary table first.
CREATE TEMP VIEW save (position, account, kind, holds_open, has_changed) AS SELECT 0, 0, 0, 0, 0;
CREATE TEMP TRIGGER save INSTEAD OF INSERT ON save BEGIN
    REPLACE INTO ezthrottle_counts
    SELECT
        new.account, label, new.kind, ends, used, previous, open, opened_at, mean,
        CASE WHEN rose_from IS NULL THEN alerted ELSE used + weighted - new.holds_open * open END
    FROM answer WHERE position = new.position AND new.has_changed AND ends IS NOT NULL;
END;

CREATE TEMP TRIGGER apply_any_part INSTEAD OF INSERT ON any_part BEGIN
    -- Bring a bucket or a rolling window up to the present. A sliding window counter ends one length after its window.
    DELETE FROM ezthrottle_counts WHERE new.kind = 'keyed' AND account = new.account AND ends <= new.now AND NOT EXISTS (
        SELECT 1 FROM ezthrottle_counts WHERE account = new.account AND label = new.label AND ends > new.now
    );

    UPDATE ezthrottle_counts SET previous = used, used = 0, ends = ends + new.length_s
    WHERE new.kind = 'sliding-window-counter' AND account = new.account AND label = new.label
        AND ends > new.now AND ends < new.now + new.length_s;

    DELETE FROM ezthrottle_hits
    WHERE new.kind = 'moving-window' AND account = new.account AND label = new.label AND at <= new.now - new.length_s;
    UPDATE ezthrottle_counts SET used = max(0, used - changes())
    WHERE changes() AND account = new.account AND label = new.label;

    INSERT INTO part VALUES (
        new.now, new.may_reject, new.position, new.account,
        CASE
            WHEN new.spare = '' THEN new.label
            WHEN EXISTS (SELECT 1 FROM ezthrottle_counts WHERE account = new.account AND label = new.label) THEN new.label
            WHEN EXISTS (SELECT 1 FROM ezthrottle_counts WHERE account = new.account AND label = new.spare) THEN new.spare
            WHEN (SELECT count(*) FROM ezthrottle_counts WHERE account = new.account AND length(label) > 2) < 512
                THEN new.label
            ELSE new.spare
        END,
        new.kind, new.amount, new.length_s, new.ends, new."check", new.cost, new.opens, new.estimate, new.alert_at,
        new.holds_open, new.is_sample, new.spare,
        new.customer, new.unit, new.at, new.day_starts, new.day_ends, new.terms_id, new.terms, new.used, new."over", new.entry,
        new.swapped, new.state_before, new.state_after, new.state_ends
    );

    -- Add hits to a moving window or take the latest back, and answer when its count falls.
    INSERT INTO ezthrottle_hits SELECT new.account, new.label, new.now FROM (
        WITH RECURSIVE numbers (n) AS (
            SELECT 1 WHERE new.kind = 'moving-window' AND new.cost > 0
            UNION ALL SELECT n + 1 FROM numbers WHERE n < new.cost
        )
        SELECT n FROM numbers
    );
    DELETE FROM ezthrottle_hits WHERE new.kind = 'moving-window' AND new.cost < 0 AND rowid IN (
        SELECT rowid FROM ezthrottle_hits WHERE account = new.account AND label = new.label
        ORDER BY at DESC LIMIT -CAST(new.cost AS INTEGER)
    );
    UPDATE answer SET ends = new.length_s + (
        SELECT at FROM ezthrottle_hits WHERE account = new.account AND label = new.label ORDER BY at
        LIMIT 1 OFFSET (SELECT max(0, CAST(used - new.amount AS INTEGER)) FROM answer WHERE position = new.position)
    ) WHERE new.kind = 'moving-window' AND position = new.position;
END;
