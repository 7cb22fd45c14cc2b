var router = require('express').Router();

router.get('/', (req, res) => res.render('index', { title: 'Express' }));
router.post('/', (req, res) => res.render('index', { title: `Saved ${req.body.text}` }));

module.exports = router;
