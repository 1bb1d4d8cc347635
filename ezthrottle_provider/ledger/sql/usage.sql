-- Adds a row to the usage (usage.py has the rule and the constants). The twin of lua/usage.lua.

CREATE TEMP VIEW usage_row (customer, unit, at, day_starts, day_ends, terms_id, terms, used, "over", entry)
AS SELECT 0, 0, 0, 0, 0, 0, 0, 0, 0, 0;
CREATE TEMP VIEW unplaced_row AS SELECT * FROM usage_row;

CREATE TEMP TRIGGER add_to_segment_in_effect INSTEAD OF INSERT ON usage_row BEGIN
    UPDATE ezthrottle_segments SET used = round(used + new.used, 9), "over" = round("over" + new."over", 9)
    WHERE customer = new.customer AND unit = new.unit AND terms_id = new.terms_id AND (since, number) = (
        SELECT since, number FROM ezthrottle_segments
        WHERE customer = new.customer AND since BETWEEN new.day_starts AND new.at AND unit = new.unit
            AND (terms_id = new.terms_id OR NOT (new.used < 0 OR new."over"))
        ORDER BY since DESC, number DESC LIMIT 1
    );

    INSERT INTO unplaced_row
    SELECT new.customer, new.unit, new.at, new.day_starts, new.day_ends, new.terms_id, new.terms, new.used, new."over", new.entry
    WHERE NOT changes();
END;

CREATE TEMP TABLE day (since, number, terms_id);

CREATE TEMP TRIGGER add_to_other_segment INSTEAD OF INSERT ON unplaced_row BEGIN
    DELETE FROM day;
    INSERT INTO day SELECT since, number, terms_id FROM ezthrottle_segments
    WHERE customer = new.customer AND since >= new.day_starts AND since < new.day_ends AND unit = new.unit;

    -- The count of a later segment may have had this row in it.
    UPDATE ezthrottle_segments SET
        used = round(used + new.used, 9),
        "over" = round("over" + new."over", 9),
        "before" = CASE WHEN since > new.at THEN max(0, "before" - new.used) ELSE "before" END
    WHERE customer = new.customer AND unit = new.unit AND (since, number) = (
        SELECT since, number FROM (
            SELECT *,
                terms_id = new.terms_id AS has_terms,
                number IS (SELECT number FROM day WHERE since > new.at ORDER BY since, number) AS is_next,
                (SELECT count(*) FROM day) AS segments
            FROM day
        )
        WHERE (has_terms AND (is_next OR segments >= 16)) OR segments >= 64
        ORDER BY has_terms DESC, has_terms AND is_next DESC, since DESC, number DESC LIMIT 1
    );

    INSERT INTO ezthrottle_segments
    SELECT
        new.customer, new.at, new.unit, (SELECT ifnull(max(number) + 1, 0) FROM day), new.terms_id, new.used, new."over",
        ifnull((SELECT round(used - cost, 9) FROM answer WHERE position = new.entry), 0)
    WHERE NOT changes();

    INSERT INTO ezthrottle_terms VALUES (new.terms_id, new.terms, new.at)
    ON CONFLICT (id) DO UPDATE SET used_at = max(used_at, excluded.used_at);
END;
