-- Adds the counts of another store (importing.py has the rule). The twin of `take_total` in lua/step.lua.

CREATE TEMP VIEW IF NOT EXISTS added_count (now, origin, account, label, kind, ends, used) AS SELECT 0, 0, 0, 0, 0, 0, 0;

CREATE TEMP TRIGGER IF NOT EXISTS add_count INSTEAD OF INSERT ON added_count BEGIN
    DELETE FROM ezthrottle_counts WHERE account = new.account AND label = new.label AND ends <= new.now;
    DELETE FROM ezthrottle_added_counts WHERE account = new.account AND label = new.label AND ends <= new.now;

    -- A part that was added before adds only its growth.
    INSERT INTO ezthrottle_counts (account, label, kind, ends, used)
    VALUES (new.account, new.label, new.kind, new.ends, new.used)
    ON CONFLICT (account, label) DO UPDATE SET used = CASE
        WHEN new.origin = '' THEN max(used, new.used)
        ELSE round(used + ifnull(max(0, new.used - (
            SELECT part.used FROM ezthrottle_added_counts AS part
            WHERE part.account = new.account AND part.label = new.label AND part.origin = new.origin
        )), new.used), 9) END
    WHERE kind = new.kind;

    INSERT INTO ezthrottle_added_counts
    SELECT account, label, new.origin, ends, new.used FROM ezthrottle_counts
    WHERE account = new.account AND label = new.label AND new.origin != ''
    ON CONFLICT (account, label, origin) DO UPDATE SET used = max(used, excluded.used);
END;
