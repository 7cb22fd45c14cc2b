import { db } from '$lib/server/db';
import { task } from '$lib/server/db/schema';
import type { Actions } from './$types';

export const load = async () => ({ tasks: await db.select().from(task) });

export const actions = {
	default: async ({ request }) => {
		await db.insert(task).values({ title: String((await request.formData()).get('text')) });
	}
} satisfies Actions;
